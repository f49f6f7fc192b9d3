//! Refuses a source that this member cannot be a standby of.

use std::net::SocketAddr;

use kijabi_machine::Version;
use kijabi_proto::etcdserverpb::StatusResponse;
use kijabi_server::Config;
use kijabi_store_client::{self as source, Client, Connection, resolve};

use crate::error::Error;
use crate::listeners;

const OLDEST: Version = Version { major: 3, minor: 4 };

/// The checks before a new member's first start. One endpoint has to pass them.
pub(crate) async fn before_start(source: &Client, config: &Config) -> Result<(), String> {
    let urls = source.urls();
    if source.flags().has_tls_files() && !urls.iter().any(|url| url.starts_with("https:")) {
        return Err("--standby-cacert and --standby-cert need an https endpoint".into());
    }
    for url in &urls {
        if is_own(url, config).await {
            return Err(format!(
                "{url} is this member itself; beside its source, it needs other --listen-client-urls and --listen-peer-urls"
            ));
        }
    }
    if listeners::is_guarded(source) {
        listeners::check_clients(config)?;
    }
    let checked = source.choose(|link| check_member(source, link, config)).await;
    source.rewind();
    checked.map_err(|failures| failures.to_string())
}

async fn check_member(source: &Client, link: Connection, config: &Config) -> Result<(), Error> {
    let url = &link.url;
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
