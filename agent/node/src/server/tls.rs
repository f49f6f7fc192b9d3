//! The node server's TLS configuration and client identities. A certificate's subject is trusted
//! only because rustls has verified it against the cluster CA.

use std::sync::Arc;

use k8s_openapi::api::authentication::v1::UserInfo;
use kijabi_net::tls::{self, Identity};

use crate::{Error, ServerConfig};

pub(super) fn acceptor(config: &ServerConfig) -> Result<tokio_rustls::TlsAcceptor, Error> {
    let bad = |error: tls::Error| Error::Server(error.to_string());
    let ca = &config.client_ca;
    let clients = tls::optional_clients(&tls::read(ca).map_err(bad)?)
        .map_err(|error| bad(error.in_file(ca)))?;
    let identity = Identity::from_files(&config.cert, &config.key).map_err(bad)?;
    let server = tls::server(identity.resolver(), Some(clients), tls::ANY_HTTP);
    Ok(tokio_rustls::TlsAcceptor::from(Arc::new(server)))
}

/// The user that the client certificate of a connection names, if there is one.
pub(super) fn client(connection: &rustls::ServerConnection) -> Option<UserInfo> {
    let (_, cert) =
        x509_parser::parse_x509_certificate(connection.peer_certificates()?.first()?).ok()?;
    let subject = cert.subject();
    // The last one counts, as in Go and at the API server.
    let user = subject.iter_common_name().last()?.as_str().ok()?;
    let groups = subject.iter_organization().filter_map(|it| it.as_str().ok());
    let groups = groups.chain(["system:authenticated"]).map(str::to_owned).collect();
    Some(UserInfo { username: Some(user.to_owned()), groups: Some(groups), ..UserInfo::default() })
}
