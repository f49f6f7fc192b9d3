//! The values of `--node-label`, `--node-taint` and `--control-plane-endpoint`.

use k8s_openapi::api::core::v1::Taint;
use kijabi_model::name::{label_key, label_value};

/// kubeadm's taint for control plane nodes.
pub const CONTROL_PLANE_TAINT: &str = "node-role.kubernetes.io/control-plane:NoSchedule";
/// Labels in Kubernetes' reserved domains that a node may set on itself.
const OWN_LABELS: [&str; 5] = [
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "beta.kubernetes.io/instance-type",
];
const OWN_DOMAINS: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];
const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

fn pair(text: &str) -> Result<(&str, &str), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    match label_key(key).into_iter().chain(label_value(value)).next() {
        Some(why) => Err(why),
        None => Ok((key, value)),
    }
}

/// `key=value`. NodeRestriction would refuse the whole Node for a label that it may not have.
pub fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = pair(text)?;
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let below = |parent: &&str| domain == *parent || domain.ends_with(&format!(".{parent}"));
    let is_own = OWN_LABELS.contains(&key) || OWN_DOMAINS.iter().any(below);
    if ["kubernetes.io", "k8s.io"].iter().any(below) && !is_own {
        return Err(format!(
            "a node may not give itself {key}: use `kubectl label node` afterwards"
        ));
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// `key[=value]:effect`.
pub fn taint(text: &str) -> Result<Taint, String> {
    let found = text.rsplit_once(':').filter(|(_, effect)| EFFECTS.contains(effect));
    let (head, effect) = found.ok_or_else(|| {
        format!("expected KEY[=VALUE]:EFFECT, with one of {}", EFFECTS.join(", "))
    })?;
    let (key, value) = pair(head)?;
    let value = (!value.is_empty()).then(|| value.to_owned());
    Ok(Taint { key: key.to_owned(), value, effect: effect.to_owned(), time_added: None })
}

/// `HOST[:PORT]` as `HOST:PORT`.
pub fn endpoint(text: &str) -> Result<String, String> {
    let wrong = || "expected a host name or an address, and optionally a port".to_owned();
    let parsed: http::uri::Authority = text.parse().map_err(|_| wrong())?;
    let (host, port) = (parsed.host(), parsed.port_u16());
    let whole = format!("{host}:{}", port.unwrap_or(6443));
    let is_plain = (text == host || text == whole) && port != Some(0);
    let is_name = rustls::pki_types::ServerName::try_from(host_of(&whole)).is_ok();
    if is_plain && is_name { Ok(whole) } else { Err(wrong()) }
}

/// A name, a wildcard or an address for a certificate.
pub fn certificate_name(text: &str) -> Result<String, &'static str> {
    let name = text.strip_prefix("*.").unwrap_or(text);
    let is_valid = text.parse::<std::net::IpAddr>().is_ok() || dns_domain(name).is_ok();
    is_valid.then(|| text.to_owned()).ok_or("expected a DNS name or an IP address, without a port")
}

pub fn dns_domain(text: &str) -> Result<String, &'static str> {
    let faults = kijabi_model::name::dns1123_subdomain(&text.to_ascii_lowercase());
    faults.is_empty().then(|| text.to_owned()).ok_or("expected a DNS name")
}

/// `HOST:PORT`, with the port.
pub fn host_and_port(text: &str) -> Result<String, String> {
    endpoint(text).ok().filter(|whole| whole == text).ok_or_else(|| "expected HOST:PORT".to_owned())
}

/// The host of `HOST:PORT`, as a certificate has it.
pub fn host_of(endpoint: &str) -> &str {
    endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host).trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_checked_as_the_api_server_would() {
        assert_eq!(label("disk=ssd").unwrap(), ("disk".into(), "ssd".into()));
        label("topology.kubernetes.io/zone=a").unwrap();
        label("node.kubernetes.io/pool=a").unwrap();
        for wrong in ["", "a b=c", "a=b c", "node-role.kubernetes.io/worker=", "k8s.io/a=b"] {
            assert!(label(wrong).is_err(), "{wrong}");
        }
        let found = taint("gpu=true:NoSchedule").unwrap();
        assert_eq!((&*found.key, found.value.as_deref()), ("gpu", Some("true")));
        assert_eq!(taint("node-role.kubernetes.io/control-plane:NoExecute").unwrap().value, None);
        for wrong in ["gpu=true", "gpu:Never", ":NoSchedule"] {
            assert!(taint(wrong).is_err(), "{wrong}");
        }
        assert_eq!(endpoint("api.example.org").unwrap(), "api.example.org:6443");
        assert_eq!(host_of(&endpoint("[2001:db8::1]:443").unwrap()), "2001:db8::1");
        for wrong in ["", "https://a", "a:b", "a:0", "a:70000", "u@a", "a b"] {
            assert!(endpoint(wrong).is_err(), "{wrong}");
        }
    }
}
