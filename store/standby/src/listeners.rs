//! Refuses listeners at which a standby would be less guarded than its source.

use kijabi_proto::etcdserverpb::Member;
use kijabi_server::Config;
use kijabi_server::config::TlsFiles;
use kijabi_store_client::Client;

/// Whether the standby reaches its source by something that not everybody has. The source does not
/// tell whether it insists on the certificate, so that is assumed.
pub(crate) fn is_guarded(source: &Client) -> bool {
    source.flags().cert.is_some() || source.urls().iter().any(|url| url.starts_with("unix"))
}

/// The first URL that serves anybody.
fn first_open<'a>(
    urls: impl IntoIterator<Item = &'a String>,
    tls: &TlsFiles,
) -> Option<&'a String> {
    let is_verified = |url: &str| url.starts_with("https:") && tls.trusted_ca_file.is_some();
    urls.into_iter().find(|url| !url.starts_with("unix") && !is_verified(url))
}

/// For a source that [`is_guarded`].
pub(crate) fn check_clients(config: &Config) -> Result<(), String> {
    let urls = config.listen_client_urls.iter().chain(&config.listen_client_http_urls);
    first_open(urls, &config.client_tls).map_or(Ok(()), |url| {
        Err(format!(
            "the source is reached with a certificate or through a Unix socket, but {url} would \
             serve anybody: listen for clients on unix://, or on https:// with --trusted-ca-file"
        ))
    })
}

/// For a source that refuses strangers. A peer can fetch all data, and propose any command.
pub(crate) fn check_peers(config: &Config, source: &[Member]) -> Result<(), String> {
    let theirs: Vec<_> = source.iter().flat_map(|member| &member.peer_ur_ls).collect();
    let has_tls = !theirs.is_empty() && theirs.iter().all(|url| url.starts_with("https:"));
    match first_open(&config.listen_peer_urls, &config.peer_tls) {
        Some(url) if has_tls => Err(format!(
            "the source's peers use TLS, but {url} would give its data to anybody: listen for \
             peers on https:// with --peer-trusted-ca-file"
        )),
        _ => Ok(()),
    }
}
