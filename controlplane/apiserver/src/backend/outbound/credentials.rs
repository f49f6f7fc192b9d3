//! The credentials shown to admission webhooks: a kubeconfig whose users are named after servers.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use kijabi_model::codec::yaml;
use kijabi_pki::KeyCert;
use serde_json::Value;

use super::trust::Trust;
use super::{Destination, Upstream};
use crate::backend::objects::items;
use crate::base::configuration::{BadConfiguration, bad};

/// Credentials by `host`, `host:port`, `*.domain` or `*`.
#[derive(Debug, Default)]
pub(crate) struct Credentials(BTreeMap<String, Credential>);

#[derive(Debug, Default)]
pub(super) struct Credential {
    pub(super) identity: Option<KeyCert>,
    pub(super) authorization: Option<HeaderValue>,
}

fn kubeconfig(path: &Path) -> Result<Value, BadConfiguration> {
    let text = kijabi_common::config_text::read(path).map_err(|error| bad(path, &error))?;
    Ok(Value::from(yaml::parse(text.as_bytes()).map_err(|why| bad(path, &why))?.node))
}

impl Destination {
    /// The server of a kubeconfig's current context, with that context's credentials.
    pub(crate) fn from_kubeconfig(path: &Path) -> Result<Self, BadConfiguration> {
        Self::from_context(&kubeconfig(path)?, path).map_err(|why| bad(path, &why))
    }

    fn from_context(config: &Value, path: &Path) -> Result<Self, Box<dyn Error>> {
        let entry = |what: &str, name: &Value| {
            let found = items(&config[format!("{what}s")]).iter().find(|one| one["name"] == *name);
            found.map(|one| one[what].clone()).unwrap_or_default()
        };
        let context = entry("context", &config["current-context"]);
        let cluster = entry("cluster", &context["cluster"]);
        let url = cluster["server"].as_str().filter(|url| url.starts_with("https://"));
        let url = url.ok_or("the current context has no server with an https:// URL")?;
        let authorities = content(&cluster, "certificate-authority", path)?.unwrap_or_default();
        let Credential { identity, authorization } =
            Credential::of(&entry("user", &context["user"]), path)?;
        let skip_verify = cluster["insecure-skip-tls-verify"] == true;
        let trust = Trust { authorities: authorities.into(), skip_verify, identity };
        super::trust::connector(&trust)?;
        let (upstream, path) = Upstream::of(&serde_json::json!({ "url": url }))?;
        Ok(Self { authorization, ..Self::at(upstream, path, trust) })
    }
}

/// A field that is given as data or as a file.
fn content(
    entry: &Value,
    field: &str,
    kubeconfig: &Path,
) -> Result<Option<String>, Box<dyn Error>> {
    Ok(match (entry[format!("{field}-data")].as_str(), entry[field].as_str()) {
        (Some(data), _) => Some(String::from_utf8(STANDARD.decode(data)?)?),
        (None, Some(path)) => Some(std::fs::read_to_string(kubeconfig.with_file_name(path))?),
        (None, None) => None,
    })
}

impl Credentials {
    pub(crate) fn read(path: &Path) -> Result<Self, BadConfiguration> {
        let config = kubeconfig(path)?;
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
        let content = |field: &str| content(user, field, kubeconfig);
        let pair = content("client-certificate")?.zip(content("client-key")?);
        let token = user["token"].as_str().map(str::to_owned).or(content("tokenFile")?);
        let basic = user["username"].as_str().zip(user["password"].as_str());
        let basic = basic.map(|(name, password)| STANDARD.encode(format!("{name}:{password}")));
        let header = token.map(|token| format!("Bearer {}", token.trim()));
        let header = header.or(basic.map(|encoded| format!("Basic {encoded}")));
        let mut authorization =
            header.map(String::into_bytes).map(HeaderValue::try_from).transpose()?;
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
