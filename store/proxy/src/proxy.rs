//! `grpc-proxy start`: validates the flags and starts the proxy. Error messages match etcd's,
//! because scripts depend on them.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use kijabi_common::supervisor::Owner;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_server::config::{KeepAlive, TlsFiles, TlsLimits, TlsVersion};
use kijabi_server::front::{self, Connector, Handler, Listener, ListenerTls};

use crate::ROLE;
use crate::cluster::{self, Advertised};
use crate::flags::{ClientTls, GrpcProxyFlags, MemberTls, WireFlags};
use crate::http::HttpEndpoints;
use crate::kv::KvService;
use crate::metrics::Metrics;
use crate::namespace::Namespace;
use crate::serve::{Monitoring, Server};
use crate::upstream::{DialKeepAlive, Upstream};
use crate::watch::Hub;

/// Locations of the system's CA bundle. The first that exists is used.
const SYSTEM_CA_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Runs the proxy until the shutdown.
pub(crate) async fn run(
    flags: GrpcProxyFlags,
    ready: impl FnOnce(),
    shutdown: Shutdown,
) -> anyhow::Result<()> {
    validate(&flags)?;
    flags.warn();
    let tls = listener_tls(&flags)?;
    let scheme = if tls.is_some() { "https" } else { "http" };
    let url = format!("{scheme}://{}", flags.listen_addr);
    let listener = Listener::bind(&url, tls.as_ref()).await?;
    let monitoring = match &flags.metrics_addr {
        Some(url) => Some(Listener::bind(url, tls.as_ref()).await?),
        None => None,
    };
    let address = without_scheme(&listener.url());
    tracing::info!(address, "listening for gRPC proxy client requests");
    let upstream = upstream(&flags, &shutdown)?;
    let namespace = Namespace::new(&flags.namespace);
    let advertised = Advertised {
        address: flags.advertise_client_url.clone(),
        prefix: flags.resolver_prefix.clone(),
        ttl: flags.resolver_ttl,
    };
    if !advertised.prefix.is_empty() {
        let (upstream, namespace, advertised) =
            (upstream.clone(), namespace.clone(), advertised.clone());
        Owner::new(ROLE).spawn_until("registration", &shutdown, move || {
            cluster::register(upstream.clone(), namespace.clone(), advertised.clone())
        });
    }
    let interval = flags.endpoints_auto_sync_interval;
    if !interval.is_zero() {
        let upstream = upstream.clone();
        let sync = move || cluster::sync(upstream.clone(), interval);
        Owner::new(ROLE).spawn_until("members", &shutdown, sync);
    }
    let http_endpoints = http_endpoints(&flags, upstream, &namespace, &shutdown);
    tokio::select! {
        () = shutdown.wait() => return Ok(()),
        () = http_endpoints.kv.recover_order() => {}
    }
    let advertised = (!advertised.address.is_empty()).then_some(advertised);
    let (wire, logs) = (&flags.wire, flags.experimental_enable_grpc_logging);
    let server =
        Server::new(http_endpoints.clone(), namespace, advertised, wire.max_send_bytes, logs);
    let mut servers = vec![serve(listener, Arc::new(server), wire, &shutdown)];
    if let Some(listener) = monitoring {
        tracing::info!(address = listener.url(), "gRPC proxy listening for metrics");
        servers.push(serve(listener, Arc::new(Monitoring(http_endpoints)), wire, &shutdown));
    }
    tracing::info!(address, "started gRPC proxy");
    ready();
    futures::future::join_all(servers).await;
    Ok(())
}

/// etcd logs addresses without a scheme.
fn without_scheme(url: &str) -> String {
    url.split_once("://").map_or(url, |(_, address)| address).to_owned()
}

/// Rejects inconsistent flags.
fn validate(flags: &GrpcProxyFlags) -> anyhow::Result<()> {
    let (prefix, ttl) = (&flags.resolver_prefix, flags.resolver_ttl);
    if !prefix.is_empty() && ttl < 1 {
        bail!("invalid resolver-ttl {ttl}");
    }
    if prefix.is_empty() && ttl > 0 {
        bail!("invalid resolver-prefix {prefix:?}");
    }
    if !prefix.is_empty() && flags.advertise_client_url.is_empty() {
        bail!("invalid advertise-client-url {:?}", flags.advertise_client_url);
    }
    if flags.to_clients.auto_tls && flags.to_clients.self_signed_cert_validity == 0 {
        bail!("selfSignedCertValidity is invalid,it should be greater than 0");
    }
    Ok(())
}

fn http_endpoints(
    flags: &GrpcProxyFlags,
    upstream: Upstream,
    namespace: &Namespace,
    shutdown: &Shutdown,
) -> HttpEndpoints {
    let metrics = Arc::new(Metrics::new());
    let (wire, ordered) = (&flags.wire, flags.experimental_serializable_ordering);
    let kv = KvService::new(
        upstream.clone(),
        namespace.clone(),
        (wire.max_send_bytes, wire.max_recv_bytes),
        Arc::clone(&metrics),
        ordered,
    );
    let hub = Hub::new(
        upstream.clone(),
        namespace.clone(),
        wire.max_recv_bytes,
        Arc::clone(&metrics),
        shutdown.clone(),
    );
    HttpEndpoints { upstream, kv, hub, metrics }
}

fn serve(
    listener: Listener,
    handler: Arc<dyn Handler>,
    wire: &WireFlags,
    shutdown: &Shutdown,
) -> tokio::task::JoinHandle<()> {
    let keep_alive = KeepAlive {
        min_time: wire.grpc_keepalive_min_time,
        interval: wire.grpc_keepalive_interval,
        timeout: wire.grpc_keepalive_timeout,
    };
    let streams = wire.max_concurrent_streams;
    tasks::spawn("server", listener.serve(handler, streams, keep_alive, shutdown.clone()))
}

/// Starts connecting to the members.
fn upstream(flags: &GrpcProxyFlags, shutdown: &Shutdown) -> anyhow::Result<Upstream> {
    let MemberTls { cert, key, cacert, insecure_skip_tls_verify } = flags.to_members.clone();
    let secure = cert.is_some() || key.is_some() || cacert.is_some() || insecure_skip_tls_verify;
    if insecure_skip_tls_verify {
        tracing::warn!(
            "--insecure-skip-tls-verify is set: the members' certificates are not verified"
        );
    }
    let system = || SYSTEM_CA_BUNDLES.map(Path::new).into_iter().find(|path| path.exists());
    let is_https = flags.endpoints.iter().any(|endpoint| endpoint.starts_with("https://"));
    let trusted_ca_file = match cacert {
        None if secure || is_https => system().map(Path::to_owned),
        cacert => cacert,
    };
    let files = TlsFiles {
        cert_file: cert,
        key_file: key,
        trusted_ca_file,
        auto: insecure_skip_tls_verify,
        ..TlsFiles::default()
    };
    let connector = Connector::new(&files).context("TLS to the members")?;
    let keepalive = DialKeepAlive {
        interval: flags.wire.dial_keepalive_time,
        timeout: flags.wire.dial_keepalive_timeout,
        while_idle: flags.wire.permit_without_stream,
    };
    Ok(Upstream::new(connector, &flags.endpoints, secure, keepalive, shutdown.clone()))
}

/// The listeners' TLS configuration, if certificates or `--auto-tls` are given.
fn listener_tls(flags: &GrpcProxyFlags) -> anyhow::Result<Option<ListenerTls>> {
    let tls_flags = &flags.to_clients;
    let limits = limits(tls_flags)?;
    let has_files = tls_flags.cert_file.is_some()
        || tls_flags.key_file.is_some()
        || tls_flags.trusted_ca_file.is_some();
    if !has_files && !tls_flags.auto_tls {
        return Ok(None);
    }
    let files = TlsFiles {
        cert_file: tls_flags.cert_file.clone(),
        key_file: tls_flags.key_file.clone(),
        trusted_ca_file: tls_flags.trusted_ca_file.clone(),
        crl_file: tls_flags.client_crl_file.clone(),
        auto: !has_files,
        ..TlsFiles::default()
    };
    let url = format!("https://{}", flags.listen_addr);
    let tls = ListenerTls::new(&files, &limits, &flags.data_dir, &[&url]);
    Ok(Some(tls.context("failed to create TLS listener")?))
}

fn limits(tls_flags: &ClientTls) -> anyhow::Result<TlsLimits> {
    let version = |flag: &str, text: &str| match text {
        "" => Ok(None),
        "TLS1.2" => Ok(Some(TlsVersion::V12)),
        "TLS1.3" => Ok(Some(TlsVersion::V13)),
        _ => bail!(
            "{flag} is invalid: unexpected TLS version {text:?} (must be one of: TLS1.2, TLS1.3)"
        ),
    };
    let min = version("tls-min-version", &tls_flags.tls_min_version)?.unwrap_or(TlsVersion::V12);
    let max = version("tls-max-version", &tls_flags.tls_max_version)?;
    if max.is_some_and(|max| min > max) {
        let (min, max) = (&tls_flags.tls_min_version, &tls_flags.tls_max_version);
        bail!("min version ({min}) is greater than max version ({max})");
    }
    let cipher_suites = tls_flags.listen_cipher_suites.clone();
    if min == TlsVersion::V13 && !cipher_suites.is_empty() {
        bail!("cipher suites cannot be configured when only TLS1.3 is enabled");
    }
    front::check_cipher_suites(&cipher_suites).map_err(anyhow::Error::msg)?;
    let self_signed_years = tls_flags.self_signed_cert_validity;
    Ok(TlsLimits { min_version: min, max_version: max, cipher_suites, self_signed_years })
}
