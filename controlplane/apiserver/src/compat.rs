//! Items that only callers of earlier releases use.

use std::net::IpAddr;
use std::sync::Arc;

use http::{HeaderMap, StatusCode};
use kijabi_common::tasks::Shutdown;
use kijabi_kinds::kind::Kind;
use kijabi_model::version::Level;
use kijabi_pki::{FrontProxy, Pki};
use serde_json::Value;

use crate::backend::cache::Entry;
use crate::backend::objects::Objects;
use crate::backend::outbound::trust::{TlsError, Trust};
use crate::base::exchange::{self, Response};
use crate::base::loopback::Loopback;
use crate::base::status::ApiError;
use crate::base::user::User;
use crate::base::version::version_at;
use crate::config::{Config, Ipv4Cidr, ServiceRanges};
use crate::controllers::allocate::Ranges;
use crate::controllers::bootstrap::Bootstrap;
use crate::endpoints::aggregation::{Aggregation, PROXY_NAME, Published};
use crate::endpoints::negotiate::{Item, ListEncoder, ListMeta, Output};
use crate::endpoints::nodes::Nodes;
use crate::security::authz::Authorizer;
use crate::security::impersonation::impersonate_for;
use crate::serve::apiserver::{ApiServer, StartError};

impl Bootstrap {
    #[doc(hidden)]
    pub async fn run(self, shutdown: Shutdown) {
        let dns_address = self.dns_address.map(IpAddr::V4);
        self.run_with(false, dns_address, shutdown).await;
    }
}

impl Ranges {
    #[doc(hidden)]
    pub fn new(own: Ipv4Cidr) -> Arc<Self> {
        Self::of(own.into())
    }
}

impl Aggregation {
    #[doc(hidden)]
    pub fn run(
        &self,
        client: &Loopback,
        front_proxy: &FrontProxy,
        ca_pem: &str,
        shutdown: &Shutdown,
    ) {
        let published = Published {
            client_ca: ca_pem.to_owned(),
            proxy_ca: front_proxy.ca_pem.clone(),
            proxy_names: vec![PROXY_NAME.to_owned()],
        };
        self.run_with(client, published, shutdown);
    }
}

/// The objects of a list: cached ones in the form they are asked in, or converted ones.
#[derive(Debug)]
pub enum ListWriter {
    /// As they are cached.
    Cached(Vec<Arc<Entry>>),
    /// Converted for this response.
    Objects(Vec<Value>),
}

impl Output {
    /// A response with a list, encoded at once.
    pub fn list(
        &self,
        kind: &Kind,
        meta: &ListMeta,
        items: ListWriter,
    ) -> Result<Response, ApiError> {
        let mut encoder = ListEncoder::new(self, meta, matches!(items, ListWriter::Cached(_)))?;
        let items: Vec<Item> = match items {
            ListWriter::Cached(entries) => {
                entries.into_iter().map(|it| Item::Cached(it, |entry| &entry.encoded)).collect()
            }
            ListWriter::Objects(objects) => objects.into_iter().map(Item::Served).collect(),
        };
        let mut encoded = Vec::new();
        for item in items {
            encoder.put(&mut encoded, kind, item);
        }
        let content_type = self.form.format.content_type();
        Ok(exchange::with_type(StatusCode::OK, content_type, encoder.whole(kind, &encoded)))
    }
}

impl Nodes {
    #[doc(hidden)]
    pub fn new(
        objects: Arc<dyn Objects>,
        pki: &Pki,
        allow_loopback: bool,
    ) -> Result<Self, TlsError> {
        let trust = Trust {
            authorities: pki.ca_pem().into(),
            skip_verify: false,
            identity: Some(pki.kubelet_client().clone()),
        };
        Self::with_trust(objects, &trust, allow_loopback)
    }
}

#[doc(hidden)]
pub fn version() -> Value {
    version_at(Level::CURRENT)
}

#[doc(hidden)]
pub async fn impersonate(
    authorizer: &Authorizer,
    user: User,
    headers: &mut HeaderMap,
) -> Result<User, ApiError> {
    impersonate_for(authorizer, user, headers, None).await
}

impl ApiServer {
    #[doc(hidden)]
    pub async fn start_with(config: Config, ranges: ServiceRanges) -> Result<Self, StartError> {
        Self::start_at(config, ranges, None).await
    }
}
