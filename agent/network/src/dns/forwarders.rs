//! Stub domains and upstream servers, in the format of the ConfigMap `kube-system/kube-dns`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use hickory_proto::rr::Name;
use serde::de::DeserializeOwned;

use super::message::parse_name;

#[derive(Debug, thiserror::Error)]
pub(super) enum ParseError {
    #[error("{0}: {1}")]
    Json(&'static str, serde_json::Error),
    #[error("invalid nameserver: {0:?}")]
    Nameserver(String),
    #[error("invalid domain name: {0:?}")]
    Domain(String),
}

/// Servers by domain; those of `upstreamNameservers` have the root domain.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Forwarders(pub(super) BTreeMap<Name, Vec<SocketAddr>>);

impl Forwarders {
    /// Reads the keys `stubDomains` (a JSON object of lists) and `upstreamNameservers` (a JSON list).
    /// A server is `ip` or `ip:port`, and must not be `own`, the address of the cluster DNS.
    pub(super) fn parse(data: &BTreeMap<String, String>, own: IpAddr) -> Result<Self, ParseError> {
        let mut domains: BTreeMap<String, Vec<String>> = field(data, "stubDomains")?;
        domains.entry(".".to_owned()).or_insert(field(data, "upstreamNameservers")?);
        let server =
            |text: &String| server(text, own).ok_or_else(|| ParseError::Nameserver(text.clone()));
        let mut all = BTreeMap::new();
        for (domain, servers) in domains.iter().filter(|(_, servers)| !servers.is_empty()) {
            let name = parse_name(domain).ok_or_else(|| ParseError::Domain(domain.clone()))?;
            all.insert(name, servers.iter().map(server).collect::<Result<_, _>>()?);
        }
        Ok(Self(all))
    }

    /// The servers of the longest domain that contains `name`.
    pub(super) fn servers(&self, name: &Name) -> Option<Vec<SocketAddr>> {
        let matching = self.0.iter().filter(|(domain, _)| domain.zone_of(name));
        matching.max_by_key(|(domain, _)| domain.num_labels()).map(|(_, servers)| servers.clone())
    }
}

pub(super) fn server(text: &str, own: IpAddr) -> Option<SocketAddr> {
    let bare = |_| text.parse().map(|ip| SocketAddr::new(ip, 53));
    text.parse::<SocketAddr>().or_else(bare).ok().filter(|it| it.ip() != own)
}

fn field<T: DeserializeOwned + Default>(
    data: &BTreeMap<String, String>,
    key: &'static str,
) -> Result<T, ParseError> {
    let Some(text) = data.get(key) else { return Ok(T::default()) };
    serde_json::from_str(text).map_err(|error| ParseError::Json(key, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(stubs: &str) -> Result<Forwarders, ParseError> {
        Forwarders::parse(&[("stubDomains".into(), stubs.into())].into(), [10, 96, 0, 10].into())
    }

    #[test]
    fn the_longest_domain_wins() {
        let all = parse(r#"{"corp": ["192.0.2.1"], "lab.corp.": ["192.0.2.2:5353"]}"#).unwrap();
        let first = |name| all.servers(&parse_name(name).unwrap()).map(|it| it[0].to_string());
        assert_eq!(first("x.Corp").unwrap(), "192.0.2.1:53");
        assert_eq!(first("x.lab.corp").unwrap(), "192.0.2.2:5353");
        assert_eq!(first("xcorp"), None);
    }

    #[test]
    fn malformed_settings_and_loops_are_rejected() {
        for bad in ["[", r#"{"a": ["b"]}"#, r#"{"a": ["10.96.0.10"]}"#, r#"{"a..b": ["::1"]}"#] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
