//! Classifies the annotations that this controller does not implement.
//!
//! Controllers keep adding annotations, so access rules are recognised by the words in their names.
//! A doubtful one counts as an access rule.

/// What an annotation that is not implemented means for the Ingress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Meaning {
    /// It is not addressed to an ingress controller.
    Unrelated,
    Ignored,
    /// The Ingress must not be served over plain HTTP.
    HttpsOnly,
    /// It may restrict access to the Ingress's paths.
    PathRule,
    /// It may restrict access to all paths of the Ingress's hosts.
    HostRule,
}

/// Words in the prefixes of ingress controllers' annotations.
const CONTROLLERS: &str = "ingress nginx traefik haproxy konghq contour apisix zalando ambassador \
    higress pomerium citrix f5.com ngrok networking.gke.io route.openshift.io voyager bunkerweb";
/// Words that mean an access rule under any prefix.
const RANGE_RULES: &str =
    "whitelist allowlist blacklist denylist blocklist allow-list deny-list source-range";
const HOST_RULES: &str = "auth-tls server-snippet passthrough tls.options client-ca mtls \
    mutual-auth verify-client client-cert";
const PATH_RULES: &str = "auth snippet middleware plugin jwt oidc waf modsecurity owasp cidr \
    policies security app-protect filter predicate csrf allowed block deny acl ssl-verify \
    private-ip entry-points entrypoints config-backend config-frontend frontendconfig cr-backend";

pub(crate) fn meaning(key: &str, value: &str) -> Meaning {
    let (key, value) = (key.to_ascii_lowercase(), value.to_ascii_lowercase());
    let (prefix, name) = key.split_once('/').unwrap_or((&key, &key));
    let has = |text: &str, words: &str| words.split(' ').any(|word| text.contains(word));
    let is_off = matches!(value.as_str(), "" | "false" | "off" | "none");
    // Exemptions from a rate limit and CORS settings have such words too.
    let is_harmless = is_off || name.starts_with("limit-") || name.contains("cors");
    if key == "kubernetes.io/ingress.allow-http" {
        return if is_off { Meaning::HttpsOnly } else { Meaning::Unrelated };
    }
    if has(name, RANGE_RULES) && !is_harmless {
        return Meaning::PathRule;
    }
    if !has(prefix, CONTROLLERS) {
        return Meaning::Unrelated;
    }
    let only = |known: &[&str]| value.split(',').all(|one| known.contains(&one.trim()));
    match name {
        _ if is_harmless => Meaning::Ignored,
        "ssl-redirect" | "force-ssl-redirect" | "redirect-to-https" | "router.tls" => {
            Meaning::HttpsOnly
        }
        // Traefik's usual entry points are the two ports; another one may be a private network.
        "router.entrypoints" if only(&["websecure", "https"]) => Meaning::HttpsOnly,
        "router.entrypoints" if only(&["web", "http", "websecure", "https"]) => Meaning::Ignored,
        "scheme" if value == "internal" => Meaning::PathRule,
        _ if has(name, HOST_RULES) => Meaning::HostRule,
        _ if has(name, PATH_RULES) || prefix.contains("pomerium") => Meaning::PathRule,
        _ => Meaning::Ignored,
    }
}

#[cfg(test)]
mod tests {
    use super::Meaning::{HostRule, HttpsOnly, Ignored, PathRule, Unrelated};
    use super::*;

    #[test]
    fn access_rules_of_other_controllers_are_recognised() {
        for (key, value, wanted) in [
            ("traefik.ingress.kubernetes.io/router.middlewares", "a@kubernetescrd", PathRule),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "internal", PathRule),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "websecure", HttpsOnly),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "web, websecure", Ignored),
            ("traefik.ingress.kubernetes.io/router.tls.options", "a@kubernetescrd", HostRule),
            ("haproxy.org/allow-list", "10.0.0.0/8", PathRule),
            ("haproxy.org/ssl-redirect", "true", HttpsOnly),
            ("haproxy.org/timeout-server", "5s", Ignored),
            ("ingress.kubernetes.io/auth-type", "basic", PathRule),
            ("nginx.org/basic-auth-secret", "users", PathRule),
            ("konghq.com/plugins", "key-auth", PathRule),
            ("alb.ingress.kubernetes.io/scheme", "internal", PathRule),
            ("alb.ingress.kubernetes.io/inbound-cidrs", "10.0.0.0/8", PathRule),
            ("proxy.example/ip-whitelist", "10.0.0.0/8", PathRule),
            ("nginx.ingress.kubernetes.io/configuration-snippet", "deny all;", PathRule),
            ("nginx.ingress.kubernetes.io/auth-tls-secret", "a/ca", HostRule),
            ("nginx.ingress.kubernetes.io/enable-modsecurity", "false", Ignored),
            ("nginx.ingress.kubernetes.io/limit-whitelist", "10.0.0.0/8", Ignored),
            ("nginx.ingress.kubernetes.io/cors-allow-origin", "*", Ignored),
            ("kubernetes.io/ingress.allow-http", "false", HttpsOnly),
            ("kubernetes.io/ingress.class", "kijabi", Unrelated),
            ("cert-manager.io/cluster-issuer", "acme", Unrelated),
            ("meta.helm.sh/release-name", "auth", Unrelated),
            ("author", "me", Unrelated),
        ] {
            assert_eq!(meaning(key, value), wanted, "{key}: {value}");
        }
    }
}
