//! The credentials shown to admission webhooks: a kubeconfig whose users are named after servers.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use kijabi_meta::codec::yaml;
use serde_json::Value;

use crate::configuration::{BadConfiguration, bad};
use crate::pki::KeyCert;

/// Credentials by `host`, `host:port`, `*.domain` or `*`.
#[derive(Debug, Default)]
pub(crate) struct Credentials(BTreeMap<String, Credential>);

#[derive(Debug, Default)]
pub(super) struct Credential {
    pub(super) identity: Option<KeyCert>,
    pub(super) authorization: Option<HeaderValue>,
}

impl Credentials {
    pub(crate) fn read(path: &Path) -> Result<Self, BadConfiguration> {
        let bytes = std::fs::read(path).map_err(|error| bad(path, &error))?;
        let config = Value::from(yaml::parse(&bytes).map_err(|why| bad(path, &why))?.node);
        let users = config["users"].as_array().into_iter().flatten().map(|entry| {
            let name = entry["name"].as_str().unwrap_or_default();
            let credential = Credential::of(&entry["user"], path)
                .map_err(|why| bad(path, &format!("user {name:?}: {why}")))?;
            Ok((name.to_owned(), credential))
        });
        users.collect::<Result<_, _>>().map(Self)
    }

    /// The most specific entry for `host[:port]`.
    pub(super) fn find(&self, authority: &str) -> Option<&Credential> {
        let named = |target: &str| {
            let mut domains =
                target.match_indices('.').map(|(at, _)| format!("*{}", &target[at..]));
            self.0.get(target).or_else(|| domains.find_map(|pattern| self.0.get(&pattern)))
        };
        let short = authority.strip_suffix(":443").unwrap_or(authority);
        named(&format!("{short}:443")).or_else(|| named(short)).or_else(|| self.0.get("*"))
    }
}

impl Credential {
    fn of(user: &Value, kubeconfig: &Path) -> Result<Self, Box<dyn Error>> {
        if !user["exec"].is_null() || !user["auth-provider"].is_null() {
            return Err("credential plugins are not supported".into());
        }
        let content = |field: &str| -> Result<Option<String>, Box<dyn Error>> {
            Ok(match (user[format!("{field}-data")].as_str(), user[field].as_str()) {
                (Some(data), _) => Some(String::from_utf8(STANDARD.decode(data)?)?),
                (None, Some(path)) => {
                    Some(std::fs::read_to_string(kubeconfig.with_file_name(path))?)
                }
                (None, None) => None,
            })
        };
        let pair = content("client-certificate")?.zip(content("client-key")?);
        let token = user["token"].as_str().map(str::to_owned).or(content("tokenFile")?);
        let basic = user["username"].as_str().zip(user["password"].as_str());
        let basic = basic.map(|(name, password)| STANDARD.encode(format!("{name}:{password}")));
        let header = token.map(|token| format!("Bearer {}", token.trim()));
        let header = header.or(basic.map(|encoded| format!("Basic {encoded}")));
        let mut authorization = header.map(HeaderValue::try_from).transpose()?;
        if let Some(value) = &mut authorization {
            value.set_sensitive(true);
        }
        Ok(Self {
            identity: pair.map(|(cert_pem, key_pem)| KeyCert { cert_pem, key_pem }),
            authorization,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_user_is_chosen() {
        let names = ["a.ns.svc", "a.ns.svc:8443", "*.ns.svc", "example.com:443", "*"];
        let all = Credentials(names.map(|name| (name.to_owned(), Credential::default())).into());
        for (authority, wanted) in [
            ("a.ns.svc:443", "a.ns.svc"),
            ("a.ns.svc:8443", "a.ns.svc:8443"),
            ("b.ns.svc:443", "*.ns.svc"),
            ("b.ns.svc:8443", "*"),
            ("example.com", "example.com:443"),
        ] {
            let (found, wanted) = (all.find(authority).unwrap(), &all.0[wanted]);
            assert!(std::ptr::eq(found, wanted), "{authority}");
        }
    }
}
