//! etcd's check of a peer certificate's SANs against the connection's source address.
//!
//! Behind a proxy that is the proxy's address; `--peer-skip-client-san-verification` disables the
//! check.

use std::net::IpAddr;
use std::time::Duration;

use kijabi_common::tasks;

use super::names::CertNames;

/// Timeout of a DNS lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// DNS SANs resolved for one certificate; no reasonable one has more.
const NAMES_MAX: usize = 32;

/// Checks that the SANs, if there are any, match `remote`.
pub(super) async fn check(names: &CertNames, remote: IpAddr) -> Result<(), String> {
    let remote = remote.to_canonical();
    let has_no_sans = names.addresses.is_empty() && names.hosts.is_empty();
    if has_no_sans || names.addresses.contains(&remote) {
        return Ok(());
    }
    if names.hosts.is_empty() {
        return Err(names.address_mismatch(remote));
    }
    let looked_up = tasks::blocking(move || dns_lookup::lookup_addr(&remote));
    if let Ok(Ok(Ok(name))) = tokio::time::timeout(LOOKUP_TIMEOUT, looked_up).await
        && names.hosts.iter().any(|host| matches_host(host, &name))
    {
        return Ok(());
    }
    for host in names.hosts.iter().filter(|host| !host.starts_with("*.")).take(NAMES_MAX) {
        let lookup = tokio::net::lookup_host((host.as_str(), 0));
        if let Ok(Ok(mut resolved)) = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await
            && resolved.any(|resolved| resolved.ip().to_canonical() == remote)
        {
            return Ok(());
        }
    }
    let all = crate::config::dns::reverse_lookup(remote).await;
    if all.iter().any(|name| names.hosts.iter().any(|host| matches_host(host, name))) {
        return Ok(());
    }
    let hosts: Vec<String> = names.hosts.iter().map(|host| format!("{host:?}")).collect();
    Err(format!("tls: \"{remote}\" does not match any of DNSNames [{}]", hosts.join(" ")))
}

/// Whether a DNS SAN matches a reverse-lookup name. As in etcd, `*` matches any number of labels.
fn matches_host(host: &str, name: &str) -> bool {
    let name = name.strip_suffix('.').unwrap_or(name);
    match host.strip_prefix('*') {
        Some(rest) => rest.starts_with('.') && name.ends_with(rest),
        None => host == name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn checked(names: &[&str], remote: &str) -> Result<(), String> {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::new(names).unwrap().self_signed(&key).unwrap();
        check(&CertNames::parse(certificate.der()).unwrap(), remote.parse().unwrap()).await
    }

    #[tokio::test]
    async fn sans_must_match_the_source_address() {
        assert_eq!(checked(&[], "10.0.0.1").await, Ok(()));
        assert_eq!(checked(&["10.0.0.1"], "10.0.0.1").await, Ok(()));
        assert_eq!(checked(&["10.0.0.1"], "::ffff:10.0.0.1").await, Ok(()));
        assert_eq!(
            checked(&["10.0.0.2", "10.0.0.3"], "10.0.0.1").await.unwrap_err(),
            "x509: certificate is valid for 10.0.0.2, 10.0.0.3, not 10.0.0.1"
        );
        assert_eq!(checked(&["10.0.0.2", "localhost"], "127.0.0.1").await, Ok(()));
        assert_eq!(
            checked(&["*.localhost", "b.invalid"], "127.0.0.1").await.unwrap_err(),
            "tls: \"127.0.0.1\" does not match any of DNSNames [\"*.localhost\" \"b.invalid\"]"
        );
    }

    #[test]
    fn wildcards_match_reverse_lookup_names() {
        for (host, name, expected) in [
            ("*.etcd.ns.svc", "etcd-0.etcd.ns.svc", true),
            ("*.etcd.ns.svc", "etcd-0.etcd.ns.svc.", true),
            ("*.ns.svc", "etcd-0.etcd.ns.svc", true),
            ("*.etcd.ns.svc", "etcd.ns.svc", false),
            ("*.etcd.ns.svc", "evil-etcd.ns.svc", false),
            ("*etcd.ns.svc", "evil-etcd.ns.svc", false),
            ("etcd-0.etcd.ns.svc", "etcd-0.etcd.ns.svc.", true),
            ("etcd-0.etcd.ns.svc", "etcd-1.etcd.ns.svc", false),
        ] {
            assert_eq!(matches_host(host, name), expected, "{host} {name}");
        }
    }
}
