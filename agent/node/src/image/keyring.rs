//! Finds the registry logins for an image in Docker configurations, by the rules of the kubelet's
//! keyring: a key may have a scheme, a port, a path prefix and `*` in the labels of its host.
// Differs from Kubernetes: `registry-1.docker.io` is a name of Docker Hub, too, and identity tokens are
// passed on.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use k8s_openapi::api::core::v1::Secret;
use serde_json::Value;

use crate::runtime::Auth;

/// Keys that apply to `docker.io` if no other does.
const DOCKER_HUB: [&str; 2] = ["index.docker.io", "registry-1.docker.io"];

/// One entry of a Docker configuration.
#[derive(Clone)]
pub(crate) struct Login {
    /// Host, port and path prefix.
    key: String,
    /// Has no server address: containerd would drop it unless that is the very host it talks to.
    pub(crate) auth: Auth,
    /// The Secret that it is from; none for the node's own.
    pub(crate) secret: Option<SecretId>,
}

/// Identifies a pull secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
pub(crate) struct SecretId {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
}

/// The logins of a pull secret. A Secret of another type has none.
pub(crate) fn of_secret(secret: &Secret) -> Result<Vec<Login>, String> {
    let data = |key: &str| Some(&secret.data.as_ref()?.get(key)?.0).filter(|it| !it.is_empty());
    let logins = match secret.type_.as_deref() {
        Some("kubernetes.io/dockerconfigjson") => data(".dockerconfigjson").map(|it| of_config(it)),
        Some("kubernetes.io/dockercfg") => data(".dockercfg").map(|it| entries(&json(it)?)),
        _ => None,
    };
    let meta = &secret.metadata;
    let [namespace, name, uid] =
        [&meta.namespace, &meta.name, &meta.uid].map(|it| it.clone().unwrap_or_default());
    let logins = logins.transpose().map_err(|error| format!("pull secret {name:?}: {error}"))?;
    let id = SecretId { namespace, name, uid };
    Ok(logins.into_iter().flatten().map(|it| Login { secret: Some(id.clone()), ..it }).collect())
}

/// The logins of a `config.json`, as `docker login` writes it.
pub(crate) fn of_config(bytes: &[u8]) -> Result<Vec<Login>, String> {
    entries(field(&json(bytes)?, "auths"))
}

/// The logins to try for a repository (`docker.io/library/nginx`), the most specific first.
pub(crate) fn matching(mut logins: Vec<Login>, repository: &str) -> Vec<Login> {
    // The sort is stable, so the logins of one key stay in the order of the pod's secrets.
    logins.sort_by(|a, b| b.key.cmp(&a.key));
    let (found, mut others): (Vec<_>, Vec<_>) =
        logins.into_iter().partition(|it| covers(&it.key, repository));
    if found.is_empty() && repository.starts_with("docker.io/") {
        others.retain(|it| DOCKER_HUB.contains(&it.key.as_str()));
        return others;
    }
    found
}

fn json(bytes: &[u8]) -> Result<Value, String> {
    serde_json::from_slice(bytes).map_err(|error| error.to_string())
}

/// Go matches the names of JSON fields without regard to case.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut fields = object.as_object().into_iter().flatten();
    fields.find(|(key, _)| key.eq_ignore_ascii_case(name)).map_or(&Value::Null, |(_, value)| value)
}

fn entries(auths: &Value) -> Result<Vec<Login>, String> {
    let login = |(server, entry): (&String, &Value)| {
        let auth = auth(entry).map_err(|error| format!("{server}: {error}"))?;
        Ok(Login { key: key(server), auth, secret: None })
    };
    match auths {
        Value::Null => Ok(Vec::new()),
        Value::Object(auths) => auths.iter().map(login).collect(),
        _ => Err("expected a map from registries to logins".to_owned()),
    }
}

fn auth(entry: &Value) -> Result<Auth, String> {
    let text = |name: &str| match field(entry, name) {
        Value::Null => Ok(String::new()),
        Value::String(text) => Ok(text.clone()),
        _ => Err(format!("{name} is not a string")),
    };
    let (username, password) = match text("auth")?.as_str() {
        "" => (text("username")?, text("password")?),
        encoded => decode(encoded)?,
    };
    let (identity_token, registry_token) = (text("identitytoken")?, text("registrytoken")?);
    Ok(Auth { username, password, identity_token, registry_token, ..Auth::default() })
}

/// User and password of an `auth` field. Padding is optional, and `base64` wraps long lines.
pub(crate) fn decode(auth: &str) -> Result<(String, String), String> {
    let bytes = STANDARD_NO_PAD.decode(auth.replace(['\r', '\n'], "").trim_end_matches('='));
    let text = bytes.ok().and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default();
    let (user, password) = text
        .split_once(':')
        .ok_or("unable to parse auth field, must be formatted as base64(username:password)")?;
    Ok((user.to_owned(), password.to_owned()))
}

/// A server as users write it, without scheme and without the version of the registry's API.
fn key(server: &str) -> String {
    let bare = server.strip_prefix("https://").or(server.strip_prefix("http://")).unwrap_or(server);
    let (host, path) = split(bare);
    let path = if path.starts_with("/v1/") || path.starts_with("/v2/") { &path[3..] } else { path };
    if path == "/" { host.to_owned() } else { format!("{host}{path}") }
}

/// Host with port, and path with its slash.
fn split(name: &str) -> (&str, &str) {
    name.split_at(name.find('/').unwrap_or(name.len()))
}

fn covers(key: &str, repository: &str) -> bool {
    fn parts(name: &str) -> (Vec<&str>, &str, &str) {
        let (authority, path) = split(name);
        let with_port = authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
        let (host, port) = with_port.unwrap_or((authority, ""));
        (host.split('.').collect(), port, path)
    }
    let ((patterns, key_port, prefix), (labels, port, path)) = (parts(key), parts(repository));
    key_port == port
        && path.starts_with(prefix)
        && patterns.len() == labels.len()
        && patterns.iter().zip(labels).all(|(pattern, label)| label_matches(pattern, label))
}

fn label_matches(pattern: &str, label: &str) -> bool {
    let Some((start, pattern)) = pattern.split_once('*') else { return pattern == label };
    let (middle, end) = pattern.rsplit_once('*').unwrap_or(("", pattern));
    let rest = label.strip_prefix(start).and_then(|rest| rest.strip_suffix(end));
    let Some(rest) = rest else { return false };
    middle.split('*').try_fold(rest, |rest, piece| Some(rest.split_once(piece)?.1)).is_some()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use serde_json::json;

    use super::*;
    use crate::image::reference;

    fn users(config: Value, image: &str) -> Vec<String> {
        let logins = of_config(json!({"auths": config}).to_string().as_bytes()).unwrap();
        let full = reference::normalize(image).unwrap();
        let found = matching(logins, reference::repository(&full));
        found.into_iter().map(|it| it.auth.username).collect()
    }

    #[test]
    fn keys_match_as_in_the_kubelet() {
        for (key, image, expected) in [
            ("reg.example", "reg.example/app:1", true),
            ("https://reg.example/", "reg.example/app", true),
            ("http://reg.example/v2/", "reg.example/app", true),
            ("https://reg.example/v1/team", "reg.example/team/app", true),
            ("reg.example/team", "reg.example/other/app", false),
            ("reg.example/app:1", "reg.example/app:1", false),
            ("127.0.0.1:5000", "127.0.0.1:5000/app", true),
            ("[::1]:5000", "[::1]:5000/app", true),
            ("reg.example", "reg.example:5000/app", false),
            ("reg.example:443", "reg.example/app", false),
            ("reg.example", "reg.example.org/app", false),
            ("https://*.example", "reg.example/app", true),
            ("*.example", "a.b.example/app", false),
            ("*.*.example:1", "a.b.example:1/app", true),
            ("r*-*-eu.example", "reg-1-eu.example/app", true),
            ("ab*ba.example", "aba.example/app", false),
            ("https://index.docker.io/v1/", "nginx", true),
            ("https://index.docker.io/v1/", "index.docker.io/team/app", true),
            ("https://index.docker.io/v1/", "quay.io/team/app", false),
            ("docker.io", "team/app", true),
            ("docker.io/library", "docker.io/nginx", true),
            ("https://registry-1.docker.io", "nginx", true),
        ] {
            let found = users(json!({key: {"username": "u", "password": "p"}}), image);
            assert_eq!(!found.is_empty(), expected, "{key} for {image}");
        }
    }

    #[test]
    fn the_most_specific_login_comes_first() {
        let config = json!({
            "*.io": {"username": "any"},
            "docker.io": {"username": "host"},
            "docker.io/team": {"Username": "path", "auth": null},
            "https://index.docker.io/v1/": {"username": "fallback"},
        });
        assert_eq!(users(config, "team/app"), ["path", "host", "any"]);
    }

    #[test]
    fn an_auth_field_may_be_unpadded_or_wrapped() {
        for auth in ["dTpwOnE=", "dTpwOnE", "dTpw\r\nOnE=\n"] {
            assert_eq!(decode(auth), Ok(("u".to_owned(), "p:q".to_owned())), "{auth:?}");
        }
        assert!(decode("dXNlcg==").is_err() && decode("user:password").is_err());
    }

    #[test]
    fn the_type_of_a_secret_decides_how_it_is_read() {
        let count = |kind: &str, key: &str, content: &str| {
            let data = Some([(key.to_owned(), ByteString(content.into()))].into());
            let secret = Secret { type_: Some(kind.to_owned()), data, ..Secret::default() };
            of_secret(&secret).map(|logins| logins.len())
        };
        let (old, new) =
            (r#"{"a.b": {"auth": "dTpw"}}"#, r#"{"auths": {"a.b": {"auth": "dTpw"}}}"#);
        assert_eq!(count("kubernetes.io/dockercfg", ".dockercfg", old), Ok(1));
        assert_eq!(count("kubernetes.io/dockerconfigjson", ".dockerconfigjson", new), Ok(1));
        assert_eq!(count("Opaque", ".dockerconfigjson", new), Ok(0));
        assert!(count("kubernetes.io/dockercfg", ".dockercfg", r#"{"a.b": {"auth": 1}}"#).is_err());
    }
}
