//! The configuration of authentication, `AuthenticationConfiguration` of apiserver.config.k8s.io.

use std::collections::BTreeSet;

use http::Uri;
use serde::Deserialize;

const ISSUERS_MAX: usize = 64;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Configuration {
    #[serde(default)]
    pub(crate) jwt: Vec<Jwt>,
    pub(crate) anonymous: Option<Anonymous>,
}

/// The settings for anonymous requests.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub(crate) struct Anonymous {
    #[serde(default)]
    pub(crate) enabled: bool,
    /// The only paths at which requests may be anonymous; all if there are none.
    #[serde(default)]
    pub(crate) conditions: Vec<PathCondition>,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub(crate) struct PathCondition {
    pub(crate) path: String,
}

/// A `JWTAuthenticator`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Jwt {
    pub(crate) issuer: Issuer,
    #[serde(default)]
    pub(crate) claim_validation_rules: Vec<ClaimRule>,
    #[serde(default)]
    pub(crate) claim_mappings: Mappings,
    #[serde(default)]
    pub(crate) user_validation_rules: Vec<UserRule>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Issuer {
    pub(crate) url: String,
    #[serde(default, rename = "discoveryURL")]
    pub(crate) discovery_url: String,
    /// In PEM; the authorities of the system if it is empty.
    #[serde(default)]
    pub(crate) certificate_authority: String,
    #[serde(default)]
    pub(crate) audiences: Vec<String>,
    #[serde(default)]
    pub(crate) audience_match_policy: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct ClaimRule {
    #[serde(default)]
    pub(crate) claim: String,
    #[serde(default)]
    pub(crate) required_value: String,
    #[serde(default)]
    pub(crate) expression: String,
    #[serde(default)]
    pub(crate) message: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct UserRule {
    pub(crate) expression: String,
    #[serde(default)]
    pub(crate) message: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Mappings {
    #[serde(default)]
    pub(crate) username: Source,
    #[serde(default)]
    pub(crate) groups: Source,
    #[serde(default)]
    pub(crate) uid: Source,
    #[serde(default)]
    pub(crate) extra: Vec<Extra>,
}

/// A claim with an optional prefix, or a CEL expression.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Source {
    #[serde(default)]
    pub(crate) claim: String,
    pub(crate) prefix: Option<String>,
    #[serde(default)]
    pub(crate) expression: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Extra {
    pub(crate) key: String,
    pub(crate) value_expression: String,
}

impl Configuration {
    /// Validates the file, with Kubernetes' messages. `own` are the service account issuers.
    pub(crate) fn check(&self, own: &[String]) -> Result<(), String> {
        if self.jwt.len() > ISSUERS_MAX {
            let count = self.jwt.len();
            return Err(format!("jwt: Too many: {count}: must have at most {ISSUERS_MAX} items"));
        }
        let mut seen = BTreeSet::new();
        for (index, one) in self.jwt.iter().enumerate() {
            let url = &one.issuer.url;
            if own.contains(url) {
                return Err(format!(
                    "jwt[{index}].issuer.url: Invalid value: {url:?}: URL must not overlap with \
                     disallowed issuers: {own:?}"
                ));
            }
            if !seen.insert(url) {
                return Err(format!("jwt[{index}].issuer.url: Duplicate value: {url:?}"));
            }
        }
        match &self.anonymous {
            Some(one) if !one.enabled && !one.conditions.is_empty() => Err(
                "anonymous.conditions: Invalid value: enabled should be set to true when conditions \
                 are defined"
                    .into(),
            ),
            _ => Ok(()),
        }
    }
}

impl Issuer {
    /// Validates the issuer, with Kubernetes' messages.
    pub(super) fn check(&self) -> Result<(), String> {
        if self.url.is_empty() {
            return Err("issuer.url: Required value".into());
        }
        let is_same = self.url.trim_end_matches('/') == self.discovery_url.trim_end_matches('/');
        if is_same {
            return Err(
                "issuer.discoveryURL: Invalid value: discoveryURL must be different from URL"
                    .into(),
            );
        }
        let urls = [("url", &self.url), ("discoveryURL", &self.discovery_url)];
        for (field, url) in urls.into_iter().filter(|(_, url)| !url.is_empty()) {
            let parsed = url.parse::<Uri>();
            let why = match &parsed {
                Err(error) => error.to_string(),
                Ok(uri) if uri.scheme_str() != Some("https") => "URL scheme must be https".into(),
                Ok(uri) if uri.authority().is_some_and(|one| one.as_str().contains('@')) => {
                    "URL must not contain a username or password".into()
                }
                Ok(uri) if uri.query().is_some() => "URL must not contain a query".into(),
                Ok(_) if url.contains('#') => "URL must not contain a fragment".into(),
                Ok(_) => continue,
            };
            return Err(format!("issuer.{field}: Invalid value: {url:?}: {why}"));
        }
        if self.audiences.iter().all(String::is_empty) {
            let why = "at least one issuer.audiences is required";
            return Err(format!("issuer.audiences: Required value: {why}"));
        }
        let policy = self.audience_match_policy.as_str();
        if policy != "MatchAny" && (self.audiences.len() > 1 || !policy.is_empty()) {
            let why = "audienceMatchPolicy must be MatchAny for multiple audiences";
            return Err(format!("issuer.audienceMatchPolicy: Invalid value: {policy:?}: {why}"));
        }
        Ok(())
    }
}
