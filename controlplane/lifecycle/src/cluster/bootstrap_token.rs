//! Generates bootstrap tokens and their Secrets.

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kijabi_common::rng;
use kijabi_credentials::BootstrapToken;
use kijabi_credentials::token::{SECRET_NAMESPACE, SECRET_TYPE};

/// The group that authorizes token holders to join.
const NODE_GROUP: &str = "system:bootstrappers:kubeadm:default-node-token";
const ALPHABET: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

/// Generates a token from the system's random source.
pub fn random() -> BootstrapToken {
    let text = format!("{}.{}", random_text(6), random_text(16));
    text.parse().expect("it has the form of a token")
}

/// The token as users type it.
pub fn text(token: &BootstrapToken) -> String {
    format!("{}.{}", token.id(), token.secret())
}

/// The token's Secret. `expires` is a Unix time in seconds.
pub(crate) fn to_secret(token: &BootstrapToken, expires: Option<u64>, description: &str) -> Secret {
    let mut data = vec![
        ("token-id", token.id().to_owned()),
        ("token-secret", token.secret().to_owned()),
        ("usage-bootstrap-authentication", "true".into()),
        ("usage-bootstrap-signing", "true".into()),
        ("auth-extra-groups", NODE_GROUP.into()),
    ];
    if !description.is_empty() {
        data.push(("description", description.into()));
    }
    data.extend(expires.map(|seconds| ("expiration", rfc3339(seconds))));
    let entry = |(key, value): (&str, String)| (key.to_owned(), value);
    Secret {
        metadata: ObjectMeta {
            name: Some(token.secret_name()),
            namespace: Some(SECRET_NAMESPACE.into()),
            ..ObjectMeta::default()
        },
        type_: Some(SECRET_TYPE.into()),
        string_data: Some(data.into_iter().map(entry).collect()),
        ..Secret::default()
    }
}

fn random_text(length: usize) -> String {
    let letter = |_| char::from(ALPHABET[rng::below(ALPHABET.len() as u64) as usize]);
    (0..length).map(letter).collect()
}

fn rfc3339(seconds: u64) -> String {
    let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
    jiff::Timestamp::from_second(seconds).unwrap_or(jiff::Timestamp::MAX).to_string()
}

/// Parses a TTL such as `24h0m0s` into seconds. `0` never expires, and gives `None`.
pub fn ttl(text: &str) -> anyhow::Result<Option<u64>> {
    let seconds = kijabi_duration::parse(text.trim())?.as_secs_f64().ceil() as u64;
    Ok((seconds > 0).then_some(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_without_an_end_has_no_expiration() {
        let token = random();
        let data = |expires| to_secret(&token, expires, "").string_data.unwrap();
        assert!(!data(None).contains_key("expiration"));
        assert_eq!(data(Some(1_700_000_000))["expiration"], "2023-11-14T22:13:20Z");
        assert!(text(&token).parse::<BootstrapToken>().unwrap().is(&token));
    }

    #[test]
    fn durations_are_gos() {
        assert_eq!(ttl("24h0m0s").unwrap(), Some(86_400));
        assert_eq!(ttl("1h30m").unwrap(), Some(5_400));
        assert_eq!((ttl("0").unwrap(), ttl("0s").unwrap()), (None, None));
        assert!(ttl("24").is_err() && ttl("h").is_err() && ttl("").is_err());
    }
}
