//! JWT auth tokens with a user name, an auth revision and an expiry.
//!
//! The algorithm comes from the configuration, never from the token. A token is valid until it
//! expires, or until a change of users or roles outdates its auth revision.

use std::time::Duration;

use kijabi_common::clock;
use kijabi_pki::jws::{self, Algorithm, KeyError, Keys, Token};
use serde_json::json;

use crate::config::parse_duration;

/// etcd's default.
const DEFAULT_TTL: Duration = Duration::from_secs(300);

/// An invalid `--auth-token`; the messages are etcd's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BadTokenOptions {
    #[error("auth: invalid auth options")]
    Invalid,
    #[error("auth: invalid auth options: {0}")]
    InvalidValue(String),
    #[error("auth: missing key data")]
    MissingKey,
    #[error("auth: public and private keys don't match")]
    KeyMismatch,
}

impl From<KeyError> for BadTokenOptions {
    fn from(error: KeyError) -> Self {
        match error {
            KeyError::Missing => Self::MissingKey,
            KeyError::Mismatch => Self::KeyMismatch,
            KeyError::Unusable(reason) => Self::InvalidValue(reason),
        }
    }
}

/// The unique `name=value` options after the token type.
pub(super) type Options<'a> = Vec<(&'a str, &'a str)>;

/// Splits `jwt,name=value,…`.
pub(super) fn split_options(text: &str) -> Result<(&str, Options<'_>), BadTokenOptions> {
    let (kind, rest) = text.split_once(',').map_or((text, None), |(kind, rest)| (kind, Some(rest)));
    let mut options: Options<'_> = Vec::new();
    for pair in rest.into_iter().flat_map(|rest| rest.split(',')) {
        let (name, value) = pair.split_once('=').ok_or(BadTokenOptions::Invalid)?;
        if value.contains('=') || options.iter().any(|(key, _)| *key == name) {
            return Err(BadTokenOptions::Invalid);
        }
        options.push((name, value));
    }
    Ok((kind, options))
}

/// Signs and verifies tokens.
#[derive(Debug)]
pub(crate) struct Jwt {
    keys: Keys,
    ttl: Duration,
}

/// The claims of a valid token.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Claims {
    pub(crate) username: String,
    pub(crate) revision: u64,
}

impl Jwt {
    pub(super) fn new(options: &Options<'_>) -> Result<Self, BadTokenOptions> {
        let option = |name| {
            let entry = options.iter().find(|(key, _)| *key == name);
            entry.map(|(_, value)| *value).filter(|value| !value.is_empty())
        };
        for (name, _) in options {
            if !["sign-method", "pub-key", "priv-key", "ttl"].contains(name) {
                tracing::warn!(option = name, "unknown JWT option");
            }
        }
        let ttl = match option("ttl") {
            Some(text) => parse_duration(text)
                .map_err(|error| BadTokenOptions::InvalidValue(error.to_string()))?,
            None => DEFAULT_TTL,
        };
        let read = |path: &str| {
            std::fs::read(path)
                .map_err(|error| BadTokenOptions::InvalidValue(format!("{path}: {error}")))
        };
        let public = option("pub-key").map(read).transpose()?;
        let private = option("priv-key").map(read).transpose()?;
        let algorithm = Algorithm::named(option("sign-method").unwrap_or_default())?;
        let keys = Keys::new(algorithm, public.as_deref(), private.as_deref())?;
        Ok(Self { keys, ttl })
    }

    /// Issues a token for a user authenticated at an auth revision; `None` without a signing key.
    pub(crate) fn sign(&self, username: &str, revision: u64) -> Option<String> {
        let expiry = Duration::from_millis(clock::wall_ms()).saturating_add(self.ttl).as_secs();
        let claims = json!({"exp": expiry, "revision": revision, "username": username});
        jws::sign(&self.keys, &[("typ", "JWT")], &claims)
    }

    /// Returns the claims if the token is valid.
    pub(crate) fn verify(&self, token: &str) -> Option<Claims> {
        let claims = Token::parse(token).filter(|it| it.is_signed_by(&self.keys))?.claims()?;
        let now = clock::wall_ms() as f64 / 1000.0;
        // A time claim must be a number; a missing one sets no bound.
        let time = |name: &str| claims.get(name).map_or(Some(None), |at| at.as_f64().map(Some));
        if time("exp")?.is_some_and(|end| end <= now) || time("nbf")?.is_some_and(|from| now < from)
        {
            return None;
        }
        let username = claims.get("username")?.as_str()?.to_owned();
        let revision = claims.get("revision")?.as_f64()? as u64;
        Some(Claims { username, revision })
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use serde_json::Value;

    use super::*;

    fn hmac(secret: &str) -> Jwt {
        let algorithm = Algorithm::named("HS256").unwrap();
        let keys = Keys::new(algorithm, None, Some(secret.as_bytes())).unwrap();
        Jwt { keys, ttl: DEFAULT_TTL }
    }

    fn forge(jwt: &Jwt, header: &Value, claims: &Value) -> String {
        let part = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let message = format!("{}.{}", part(header), part(claims));
        let signature = jwt.keys.sign(message.as_bytes()).unwrap();
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    #[test]
    fn token_carries_user_and_auth_revision() {
        let jwt = hmac("secret");
        let token = jwt.sign("alice", 7).unwrap();
        let claims = Claims { username: "alice".into(), revision: 7 };
        assert_eq!(jwt.verify(&token), Some(claims));
        assert_eq!(hmac("another").verify(&token), None);
    }

    #[test]
    fn invalid_tokens_are_rejected() {
        let jwt = hmac("secret");
        let header = json!({"alg": "HS256", "typ": "JWT"});
        let now = clock::wall_ms() / 1000;
        let good = json!({"username": "a", "revision": 1, "exp": now + 60});
        assert!(jwt.verify(&forge(&jwt, &header, &good)).is_some());
        let cases = [
            ("another algorithm", json!({"alg": "HS512"}), good.clone()),
            ("no algorithm", json!({"alg": "none"}), good.clone()),
            ("no header", json!({}), good.clone()),
            ("past its end", header.clone(), json!({"username": "a", "revision": 1, "exp": now})),
            ("no time", header.clone(), json!({"username": "a", "revision": 1, "exp": "x"})),
            ("not yet", header.clone(), json!({"username": "a", "revision": 1, "nbf": now + 60})),
            ("no name", header.clone(), json!({"revision": 1})),
            ("no text", header.clone(), json!({"username": 1, "revision": 1})),
            ("no revision", header.clone(), json!({"username": "a"})),
            ("no claims", header.clone(), json!([])),
        ];
        for (reason, header, claims) in cases {
            assert_eq!(jwt.verify(&forge(&jwt, &header, &claims)), None, "{reason}");
        }
        let token = jwt.sign("a", 1).unwrap();
        let (message, _) = token.rsplit_once('.').unwrap();
        for text in ["", ".", "..", "a.b", "a.b.c", message, &format!("{message}.")] {
            assert_eq!(jwt.verify(text), None, "{text}");
        }
    }

    #[test]
    fn options_are_checked_as_etcd_checks_them() {
        let parse = |text: &str| {
            split_options(text).map(|(kind, options)| (kind.to_owned(), options.len()))
        };
        assert_eq!(parse("simple").unwrap(), ("simple".into(), 0));
        assert_eq!(parse("jwt,sign-method=HS256,ttl=5m").unwrap(), ("jwt".into(), 2));
        for bad in ["jwt,", "jwt,ttl", "jwt,ttl=1=2", "jwt,ttl=1m,ttl=2m"] {
            assert_eq!(parse(bad).unwrap_err().to_string(), "auth: invalid auth options", "{bad}");
        }
        let new = |options: &Options<'_>| Jwt::new(options).unwrap_err().to_string();
        assert_eq!(new(&vec![("sign-method", "HS256")]), "auth: missing key data");
        assert!(new(&vec![("sign-method", "X")]).starts_with("auth: invalid auth options"));
        assert!(new(&vec![]).starts_with("auth: invalid auth options"));
        assert!(new(&vec![("ttl", "x"), ("sign-method", "HS256")]).contains("time: invalid"));
        assert!(new(&vec![("pub-key", "/nowhere")]).contains("/nowhere"));
    }
}
