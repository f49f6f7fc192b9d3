//! Whether a client may come from where it comes from.
//!
//! Owns: etcd's rule for members: a certificate that names addresses or hosts is for them alone.
//! Must not know: TLS. A newcomer's trap: the address is the connection's, so a proxy's if there is
//! one; `--peer-skip-client-san-verification` turns the rule off.

use std::net::IpAddr;
use std::time::Duration;

use kijabi_base::tasks;

use super::names::Names;

/// How long a name may take to be resolved.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Names in one certificate that are resolved; whoever signs more of them has other troubles.
const NAMES_MAX: usize = 32;

/// Checks the addresses and names in a certificate against where the client comes from.
pub(super) async fn check(names: &Names, remote: IpAddr) -> Result<(), String> {
    let remote = remote.to_canonical();
    let is_for_all = names.addresses.is_empty() && names.hosts.is_empty();
    if is_for_all || names.addresses.contains(&remote) {
        return Ok(());
    }
    if names.hosts.is_empty() {
        return Err(names.not_for_address(remote));
    }
    let looked_up = tasks::blocking(move || dns_lookup::lookup_addr(&remote));
    if let Ok(Ok(Ok(name))) = tokio::time::timeout(LOOKUP_TIMEOUT, looked_up).await
        && names.hosts.iter().any(|host| covers(host, &name))
    {
        return Ok(());
    }
    for host in names.hosts.iter().filter(|host| !host.starts_with("*.")).take(NAMES_MAX) {
        let lookup = tokio::net::lookup_host((host.as_str(), 0));
        if let Ok(Ok(mut found)) = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await
            && found.any(|found| found.ip().to_canonical() == remote)
        {
            return Ok(());
        }
    }
    let all = crate::config::dns::names(remote).await;
    if all.iter().any(|name| names.hosts.iter().any(|host| covers(host, name))) {
        return Ok(());
    }
    let hosts: Vec<String> = names.hosts.iter().map(|host| format!("{host:?}")).collect();
    Err(format!("tls: \"{remote}\" does not match any of DNSNames [{}]", hosts.join(" ")))
}

/// Whether a host in a certificate is the name that an address has. As in etcd, `*` stands for any
/// number of labels.
fn covers(host: &str, name: &str) -> bool {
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
        check(&Names::of(certificate.der()).unwrap(), remote.parse().unwrap()).await
    }

    #[tokio::test]
    async fn a_certificate_with_names_is_for_them_alone() {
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
    fn wildcards_cover_the_names_of_addresses() {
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
            assert_eq!(covers(host, name), expected, "{host} {name}");
        }
    }
}
