//! Bootstrap tokens (`abcdef.0123456789abcdef`) and the Secrets that hold them.
//!
//! Only the second part is secret. The ID is published in `cluster-info`, which anyone can read.

use std::fmt;
use std::str::FromStr;

use jiff::{SignedDuration, Timestamp};
use subtle::ConstantTimeEq as _;

/// The type of a Secret that holds a token.
pub const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
/// The namespace of those Secrets.
pub const SECRET_NAMESPACE: &str = "kube-system";
/// A token's user name is this prefix followed by its ID.
pub const USER_PREFIX: &str = "system:bootstrap:";
/// The group of all bootstrap tokens.
pub const GROUP: &str = "system:bootstrappers";

const SECRET_NAME_PREFIX: &str = "bootstrap-token-";
const ID_LENGTH: usize = 6;
const SECRET_LENGTH: usize = 16;
/// The maximum length of an extra group's name after [`GROUP`] and the colon.
const GROUP_REST_MAX: usize = 256;

/// A token: its public id and its secret.
#[derive(Clone)]
pub struct BootstrapToken {
    id: String,
    secret: String,
}

/// The text is not a well-formed bootstrap token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a bootstrap token has the form abcdef.0123456789abcdef: lower-case letters and digits")]
pub struct NotAToken;

/// The parsed Secret of a token.
#[derive(Clone, Debug)]
pub struct TokenSecret {
    /// The token, if both parts are there and well-formed.
    pub token: Option<BootstrapToken>,
    /// When it expires.
    pub expiry: Expiry,
    /// Whether it may authenticate to the API server.
    pub authenticates: bool,
    /// Whether it signs `cluster-info`.
    pub signs: bool,
    /// The groups of its user, sorted; `None` if one is not allowed for bootstrap tokens.
    pub groups: Option<Vec<String>>,
}

/// When a token expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// It has no expiration.
    Never,
    /// At this time.
    At(Timestamp),
    /// The expiration does not parse, so the token counts as expired.
    Unreadable,
}

impl BootstrapToken {
    /// The public part.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The secret part.
    pub fn secret(&self) -> &str {
        &self.secret
    }

    /// The name of its Secret.
    pub fn secret_name(&self) -> String {
        format!("{SECRET_NAME_PREFIX}{}", self.id)
    }

    /// Compares two tokens. The secret is compared in constant time.
    pub fn is(&self, other: &Self) -> bool {
        self.id == other.id && bool::from(self.secret.as_bytes().ct_eq(other.secret.as_bytes()))
    }
}

impl fmt::Debug for BootstrapToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BootstrapToken({}.…)", self.id)
    }
}

impl FromStr for BootstrapToken {
    type Err = NotAToken;

    fn from_str(text: &str) -> Result<Self, NotAToken> {
        let (id, secret) = text.split_once('.').ok_or(NotAToken)?;
        Self::of_parts(id, secret).ok_or(NotAToken)
    }
}

impl BootstrapToken {
    fn of_parts(id: &str, secret: &str) -> Option<Self> {
        let is = |text: &str, length| {
            text.len() == length
                && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
        };
        (is(id, ID_LENGTH) && is(secret, SECRET_LENGTH))
            .then(|| Self { id: id.to_owned(), secret: secret.to_owned() })
    }
}

impl TokenSecret {
    /// Parses a Secret. `field` returns one decoded entry of its data, if present.
    pub fn read(field: impl Fn(&str) -> Option<String>) -> Self {
        let text = |name: &str| field(name).unwrap_or_default();
        Self {
            token: BootstrapToken::of_parts(&text("token-id"), &text("token-secret")),
            expiry: match text("expiration").as_str() {
                "" => Expiry::Never,
                time => time.parse().map_or(Expiry::Unreadable, Expiry::At),
            },
            authenticates: text("usage-bootstrap-authentication") == "true",
            signs: text("usage-bootstrap-signing") == "true",
            groups: groups(&text("auth-extra-groups")),
        }
    }

    /// The time until expiry; `None` if the token does not expire.
    pub fn remaining(&self, now: Timestamp) -> Option<SignedDuration> {
        match self.expiry {
            Expiry::Never => None,
            Expiry::At(end) => Some(end.duration_since(now).max(SignedDuration::ZERO)),
            Expiry::Unreadable => Some(SignedDuration::ZERO),
        }
    }

    /// Whether the token has expired.
    pub fn is_expired(&self, now: Timestamp) -> bool {
        self.remaining(now).is_some_and(|left| left.is_zero())
    }
}

/// The default group and the extra groups. Each must have the bootstrappers' prefix, so that write
/// access to a token's Secret cannot be used to create administrators.
fn groups(further: &str) -> Option<Vec<String>> {
    let mut all = vec![GROUP.to_owned()];
    if !further.is_empty() {
        for group in further.split(',') {
            let rest = group.strip_prefix(GROUP)?.strip_prefix(':')?;
            let is_part = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
            let is_whole = (1..=GROUP_REST_MAX).contains(&rest.len())
                && rest.bytes().all(|byte| is_part(byte) || matches!(byte, b':' | b'-'))
                && rest.bytes().last().is_some_and(is_part);
            if !is_whole {
                return None;
            }
            all.push(group.to_owned());
        }
    }
    all.sort_unstable();
    all.dedup();
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(fields: &[(&str, &str)]) -> TokenSecret {
        TokenSecret::read(|name| {
            fields.iter().find(|(one, _)| *one == name).map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn the_bootstrap_token_format_is_validated() {
        let token: BootstrapToken = "abcdef.0123456789abcdef".parse().unwrap();
        assert_eq!(token.secret_name(), "bootstrap-token-abcdef");
        assert!(!format!("{token:?}").contains(token.secret()));
        for bad in [
            "",
            "abcdef",
            "abcde.0123456789abcdef",
            "abcdef.0123456789abcde",
            "abcdef.0123456789abcdef0",
            "ABCDEF.0123456789abcdef",
            "abcdef.0123456789abcde\n",
            "abcdef.0123456789.bcdef",
            "../../.0123456789abcdef",
        ] {
            assert!(bad.parse::<BootstrapToken>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn tokens_match_only_with_the_same_id_and_secret() {
        let token: BootstrapToken = "abcdef.0123456789abcdef".parse().unwrap();
        assert!(token.is(&token.clone()));
        assert!(!token.is(&"abcdef.0123456789abcdee".parse().unwrap()));
        assert!(!token.is(&"abcdee.0123456789abcdef".parse().unwrap()));
    }

    #[test]
    fn invalid_secret_fields_count_as_expired_or_absent() {
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        for (time, expired) in [
            ("", false),
            ("2026-01-01T00:00:01Z", false),
            ("2026-01-01T00:00:00Z", true),
            ("2026-01-01T01:00:00+02:00", true),
            ("tomorrow", true),
        ] {
            assert_eq!(secret(&[("expiration", time)]).is_expired(now), expired, "{time}");
        }
        let read = secret(&[("token-id", "abcdef"), ("usage-bootstrap-signing", "yes")]);
        assert!(read.token.is_none() && !read.signs && !read.authenticates);
    }

    #[test]
    fn extra_groups_must_have_the_bootstrappers_prefix() {
        let groups = |list: &str| secret(&[("auth-extra-groups", list)]).groups;
        assert_eq!(groups("").unwrap(), ["system:bootstrappers"]);
        assert_eq!(
            groups("system:bootstrappers:w,system:bootstrappers:a:b-1,system:bootstrappers:w"),
            Some(vec![
                "system:bootstrappers".to_owned(),
                "system:bootstrappers:a:b-1".to_owned(),
                "system:bootstrappers:w".to_owned(),
            ])
        );
        for bad in [
            "system:masters",
            "system:bootstrappers:a,system:masters",
            "system:bootstrappers:",
            "system:bootstrappers:a-",
            "system:bootstrappers:A",
            "system:bootstrappersx",
            "system:bootstrappers:a, system:bootstrappers:b",
        ] {
            assert_eq!(groups(bad), None, "{bad}");
        }
    }
}
