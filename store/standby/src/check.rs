//! Refuses a source that this member cannot be a standby of.

use std::net::SocketAddr;

use http::Uri;
use kijabi_machine::Version;
use kijabi_proto::etcdserverpb::StatusResponse;
use kijabi_server::Config;
use kijabi_source::{self as source, CALL_TIMEOUT, Source};

use crate::error::Error;
use crate::listeners;

const OLDEST: Version = Version { major: 3, minor: 4 };

/// The checks before a new member's first start. One endpoint has to pass them.
pub(crate) async fn before_start(source: &Source, config: &Config) -> Result<(), String> {
    let has_tls_files = source.tls.ca_file.is_some() || source.tls.identity_files.is_some();
    if has_tls_files && !source.urls.iter().any(|url| url.starts_with("https:")) {
        return Err("--standby-cacert and --standby-cert need an https endpoint".into());
    }
    for url in &source.urls {
        if is_own(url, config).await {
            return Err(format!(
                "{url} is this member itself; beside its source, it needs other --listen-client-urls and --listen-peer-urls"
            ));
        }
    }
    if listeners::is_guarded(source) {
        listeners::check_clients(config)?;
    }
    let mut failures = Vec::new();
    for url in &source.urls {
        match check_member(source, url, config).await {
            Ok(()) => return Ok(()),
            Err(error) => failures.push(error.to_string()),
        }
    }
    failures.dedup();
    Err(failures.join("; "))
}

async fn check_member(source: &Source, url: &str, config: &Config) -> Result<(), Error> {
    let link = source.connect(url).await?;
    let status = link.status().await?;
    version(url, &status)?;
    if status.is_learner {
        return Err(source::Error::NotPrimary(url.to_owned()).into());
    }
    link.check_rights().await?;
    if listeners::is_guarded(source) || link.open_revision().await?.is_none() {
        listeners::check_peers(config, &link.members().await?).map_err(Error::Blocked)?;
    }
    quota(config, status.db_size_in_use.unsigned_abs())
}

pub(crate) fn version(url: &str, status: &StatusResponse) -> Result<(), Error> {
    if Version::parse(&status.version).is_some_and(|it| (OLDEST..=Version::NEWEST).contains(&it)) {
        return Ok(());
    }
    let (found, newest) = (status.version.escape_debug(), Version::NEWEST.minor);
    Err(Error::Blocked(format!("{url} has version {found}: a standby follows 3.4 to 3.{newest}")))
}

/// Whether it is an etcd 3.4 or 3.5.
pub(crate) fn is_before_3_6(status: &StatusResponse) -> bool {
    Version::parse(&status.version).is_none_or(|it| it < Version { major: 3, minor: 6 })
}

/// Checks that a copy of this size fits.
pub(crate) fn quota(config: &Config, bytes: u64) -> Result<(), Error> {
    let quota = config.quota_bytes;
    if quota == 0 || bytes < quota {
        return Ok(());
    }
    Err(Error::Blocked(format!(
        "the source's data needs {bytes} bytes, but --quota-backend-bytes is {quota}"
    )))
}

/// Whether `url` is one of this member's client URLs, under any name. One that reaches it through
/// a balancer shows later, when it answers as a standby.
pub(crate) async fn is_own(url: &str, config: &Config) -> bool {
    let remote = resolve(url).await;
    for own in config.listen_client_urls.iter().chain(&config.listen_client_http_urls) {
        let matches = |own: &SocketAddr| {
            // Only an address of this machine can be bound.
            let is_local = |it: &SocketAddr| std::net::UdpSocket::bind((it.ip(), 0)).is_ok();
            let is_any = own.ip().is_unspecified();
            remote.iter().any(|it| it == own || (is_any && it.port() == own.port() && is_local(it)))
        };
        if own == url || resolve(own).await.iter().any(matches) {
            return true;
        }
    }
    false
}

/// Whether `url` means this machine.
pub(crate) async fn is_local(url: &str) -> bool {
    url.starts_with("unix") || resolve(url).await.iter().any(|it| it.ip().is_loopback())
}

/// The addresses of a URL; none for a Unix socket, or if they cannot be found in time.
pub(crate) async fn resolve(url: &str) -> Vec<SocketAddr> {
    let Some(uri) = url.parse::<Uri>().ok().filter(|_| url.starts_with("http")) else {
        return Vec::new();
    };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let port = uri.port_u16().unwrap_or(if url.starts_with("https") { 443 } else { 80 });
    let found = tokio::time::timeout(CALL_TIMEOUT, tokio::net::lookup_host((host, port))).await;
    found.into_iter().flatten().flatten().collect()
}
