//! Judges the client URLs that members advertise, which are written for their own network.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use http::Uri;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The addresses of a URL; none for a Unix socket, or if they cannot be found in time.
pub async fn resolve(url: &str) -> Vec<SocketAddr> {
    let Some(uri) = url.parse::<Uri>().ok().filter(|_| url.starts_with("http")) else {
        return Vec::new();
    };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let port = uri.port_u16().unwrap_or(if url.starts_with("https") { 443 } else { 80 });
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, port))).await;
    found.into_iter().flatten().flatten().collect()
}

/// Whether `advertised` is as well protected as `endpoint`, and means the same machine here as there.
pub(crate) async fn is_as_safe(advertised: &str, endpoint: &str) -> bool {
    (advertised.starts_with("https:") || !endpoint.starts_with("https:"))
        && (!is_local(advertised).await || is_local(endpoint).await)
}

/// Whether `endpoint` is the member's own port, and no balancer or tunnel in front of it.
pub(crate) async fn is_direct(endpoint: &str, advertised: &str) -> bool {
    if endpoint == advertised {
        return true;
    }
    let own = resolve(advertised).await;
    // A member commonly listens on loopback too, and advertises only its other address.
    let is_own = |used: &SocketAddr| {
        own.iter().any(|it| it.port() == used.port() && (it == used || used.ip().is_loopback()))
    };
    resolve(endpoint).await.iter().any(is_own)
}

/// Whether `url` means this machine.
pub(crate) async fn is_local(url: &str) -> bool {
    url.starts_with("unix") || resolve(url).await.iter().any(|it| is_any_machine(it.ip()))
}

/// Whether `url` means, on every machine, that machine itself.
pub(crate) fn names_no_machine(url: &str) -> bool {
    let uri = url.parse::<Uri>().unwrap_or_default();
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    url.starts_with("unix") || host == "localhost" || host.parse().is_ok_and(is_any_machine)
}

fn is_any_machine(ip: IpAddr) -> bool {
    ip.is_loopback() || ip.is_unspecified()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_password_goes_neither_over_plain_http_nor_to_the_wrong_machine() {
        for (advertised, endpoint, is_safe) in [
            ("https://192.0.2.2:2379", "https://192.0.2.1:2379", true),
            ("https://192.0.2.2:2379", "http://192.0.2.1:2379", true),
            ("http://192.0.2.2:2379", "https://192.0.2.1:2379", false),
            ("http://127.0.0.1:2379", "http://192.0.2.1:2379", false),
            ("http://0.0.0.0:2379", "http://192.0.2.1:2379", false),
            ("unix:///run/etcd", "http://192.0.2.1:2379", false),
            ("http://127.0.0.2:2379", "http://127.0.0.1:2379", true),
        ] {
            assert_eq!(is_as_safe(advertised, endpoint).await, is_safe, "{advertised} {endpoint}");
        }
    }

    #[tokio::test]
    async fn a_balancer_is_not_the_member() {
        for (endpoint, is_member) in [
            ("http://192.0.2.1:2379", true),
            ("http://127.0.0.1:2379", true),
            ("http://127.0.0.1:2479", false),
            ("http://192.0.2.9:2379", false),
        ] {
            assert_eq!(is_direct(endpoint, "http://192.0.2.1:2379").await, is_member, "{endpoint}");
        }
    }

    #[test]
    fn a_url_that_every_machine_has_names_none() {
        for url in ["http://localhost:2379", "https://[::1]:1", "http://0.0.0.0:1", "unix:///s"] {
            assert!(names_no_machine(url), "{url}");
        }
        for url in ["http://etcd-1:2379", "https://192.0.2.1:2379", "http://[2001:db8::1]:1"] {
            assert!(!names_no_machine(url), "{url}");
        }
    }
}
