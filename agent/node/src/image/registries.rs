//! k3s' `registries.yaml`: mirrors, TLS settings and node-wide logins, and their form for containerd.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::{keyring, reference};

/// The entry for all registries that have none of their own.
const ANY: &str = "*";
const DOCKER_HUB: &str = "docker.io";
/// The hosts that serve Docker Hub; containerd uses the first.
const DOCKER_HUB_HOSTS: [&str; 2] = ["registry-1.docker.io", "index.docker.io"];

type Unknown = BTreeMap<String, serde_json::Value>;

#[derive(Default, Deserialize)]
struct File {
    mirrors: Option<BTreeMap<String, Option<Mirror>>>,
    configs: Option<BTreeMap<String, Option<Config>>>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Default, Deserialize)]
struct Mirror {
    endpoint: Option<Vec<String>>,
    rewrite: Option<BTreeMap<String, String>>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Default, Deserialize)]
struct Config {
    auth: Option<Auth>,
    tls: Option<Tls>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Deserialize)]
struct Auth {
    username: Option<String>,
    password: Option<String>,
    #[serde(rename = "auth")]
    encoded: Option<String>,
    identity_token: Option<String>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Default, Deserialize)]
struct Tls {
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    insecure_skip_verify: Option<bool>,
    #[serde(flatten)]
    unknown: Unknown,
}

/// A login for all pods of the node.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Login {
    /// Empty with an identity token.
    pub username: String,
    pub(crate) password: String,
    pub(crate) identity_token: String,
}

/// What the file says, in containerd's terms.
#[derive(Default)]
pub struct Registries {
    /// The text of each `hosts.toml`, by the name of its directory.
    pub hosts: BTreeMap<String, String>,
    /// By the host that is talked to, which may be a mirror.
    pub logins: BTreeMap<String, Login>,
    /// What in the file has no effect, each with its place.
    pub warnings: Vec<String>,
}

impl Registries {
    /// Reads the file's text. Relative paths in it start at `directory`.
    pub fn parse(text: &str, directory: &Path) -> Result<Self, String> {
        let options = serde_saphyr::options! { coerce_quoted_scalars: true };
        // The lines around an error may hold a password.
        let file: Option<File> = serde_saphyr::from_str_with_options(text, options)
            .map_err(|error| error.without_snippet().to_string())?;
        let (file, mut all) = (file.unwrap_or_default(), Self::default());
        all.note_unknown("", &file.unknown, "mirrors configs");
        // The lines of a hosts.toml with each registry's TLS settings.
        let mut tls = BTreeMap::new();
        let mut mirrored = BTreeMap::new();
        for (key, config) in file.configs.unwrap_or_default() {
            let (place, config) = (format!("configs.{key:?}"), config.unwrap_or_default());
            let name = registry(&key).map_err(|error| format!("{place}: {error}"))?;
            all.note_unknown(&place, &config.unknown, "auth tls");
            // As in k3s, a registry with settings of its own does not use the mirrors of "*".
            if config.auth.is_some() || config.tls.is_some() {
                mirrored.insert(name.clone(), Vec::new());
            }
            if let Some(auth) = config.auth {
                all.add_login(&format!("{place}.auth"), &name, auth)?;
            }
            let settings = config.tls.unwrap_or_default();
            tls.insert(name, all.tls_lines(&format!("{place}.tls"), settings, directory)?);
        }
        for (key, mirror) in file.mirrors.unwrap_or_default() {
            let place = format!("mirrors.{key:?}");
            let name = registry(&key).map_err(|error| format!("{place}: {error}"))?;
            mirrored.insert(name, all.endpoints(&place, mirror.unwrap_or_default())?);
        }
        for name in tls.keys().chain(mirrored.keys()) {
            let endpoints = mirrored.get(name).or(mirrored.get(ANY));
            let text = hosts_toml(name, endpoints.map_or(&[], Vec::as_slice), &tls);
            all.hosts.insert(if name == ANY { "_default" } else { name }.to_owned(), text);
        }
        Ok(all)
    }

    fn note_unknown(&mut self, place: &str, unknown: &Unknown, known: &str) {
        let dot = if place.is_empty() { "" } else { "." };
        for key in unknown.keys() {
            let hint = kijabi_common::spelling::hint(key, known.split(' '));
            self.warnings.push(format!("{place}{dot}{key}: unknown field{hint}"));
        }
    }

    fn add_login(&mut self, place: &str, name: &str, auth: Auth) -> Result<(), String> {
        self.note_unknown(place, &auth.unknown, "username password auth identity_token");
        let given = |it: &String| !it.is_empty();
        let (username, password) = match (auth.username.filter(given), auth.encoded.filter(given)) {
            (None, Some(encoded)) => {
                keyring::decode(&encoded).map_err(|error| format!("{place}.auth: {error}"))?
            }
            (username, _) => (username.unwrap_or_default(), auth.password.unwrap_or_default()),
        };
        let identity_token = auth.identity_token.unwrap_or_default();
        if username.is_empty() && identity_token.is_empty() {
            self.warnings.push(format!("{place}: a login needs a username or an identity_token"));
        }
        let login = Login { username, password, identity_token };
        match name {
            ANY => self.warnings.push(format!("{place}: a login needs the name of its registry")),
            DOCKER_HUB => {
                self.logins.extend(DOCKER_HUB_HOSTS.map(|host| (host.to_owned(), login.clone())));
            }
            _ => drop(self.logins.insert(name.to_owned(), login)),
        }
        Ok(())
    }

    fn tls_lines(&mut self, place: &str, tls: Tls, directory: &Path) -> Result<String, String> {
        self.note_unknown(place, &tls.unknown, "ca_file cert_file key_file insecure_skip_verify");
        let mut file = |field: &str, path: Option<PathBuf>| {
            let path = directory.join(path.filter(|it| !it.as_os_str().is_empty())?);
            if let Err(error) = path.metadata() {
                self.warnings.push(format!("{place}.{field}: {}: {error}", path.display()));
            }
            Some(quoted(&path.to_string_lossy()))
        };
        let ca = file("ca_file", tls.ca_file).map(|ca| format!("ca = {ca}\n"));
        let client = match (file("cert_file", tls.cert_file), file("key_file", tls.key_file)) {
            (Some(cert), Some(key)) => Some(format!("client = [[{cert}, {key}]]\n")),
            (None, None) => None,
            _ => return Err(format!("{place}: cert_file and key_file must be given together")),
        };
        let skip = tls.insecure_skip_verify.filter(|it| *it).map(|_| SKIP_VERIFY.to_owned());
        Ok([ca, client, skip].into_iter().flatten().collect())
    }

    fn endpoints(&mut self, place: &str, mirror: Mirror) -> Result<Vec<Endpoint>, String> {
        self.note_unknown(place, &mirror.unknown, "endpoint rewrite");
        let mut prefix = String::new();
        for (pattern, replacement) in mirror.rewrite.unwrap_or_default() {
            match added_prefix(&pattern, &replacement) {
                Some(added) => prefix = format!("/{added}"),
                None => self.warnings.push(format!(
                    "{place}.rewrite.{pattern:?}: only a prefix for all names is supported, as in \
                     \"(.*)\": \"PREFIX/$1\""
                )),
            }
        }
        let mut endpoints = Vec::new();
        for (index, text) in mirror.endpoint.unwrap_or_default().iter().enumerate() {
            let mut endpoint = Endpoint::parse(text)
                .map_err(|error| format!("{place}.endpoint[{index}]: {error}"))?;
            endpoint.url.push_str(&prefix);
            if !endpoints.contains(&endpoint) {
                endpoints.push(endpoint);
            }
        }
        Ok(endpoints)
    }
}

const SKIP_VERIFY: &str = "skip_verify = true\n";

/// The prefix, if a rewrite does nothing but put one before every name.
fn added_prefix<'a>(pattern: &str, replacement: &'a str) -> Option<&'a str> {
    let takes_all =
        matches!(pattern.trim_start_matches('^').trim_end_matches('$'), "(.*)" | "(.+)");
    let prefix = replacement.strip_suffix("/$1").or(replacement.strip_suffix("/${1}"))?;
    (takes_all && !prefix.contains('$')).then_some(prefix)
}

/// The registry that a key or a URL names.
fn registry(key: &str) -> Result<String, String> {
    let bare = key.split_once("://").map_or(key, |(_, rest)| rest);
    match bare.split('/').next().unwrap_or_default() {
        host if DOCKER_HUB_HOSTS.contains(&host) => Ok(DOCKER_HUB.to_owned()),
        host if host == ANY || reference::is_host(host) => Ok(host.to_owned()),
        _ => Err("expected HOST or HOST:PORT".to_owned()),
    }
}

#[derive(PartialEq)]
struct Endpoint {
    registry: String,
    /// With the whole path of the registry's API.
    url: String,
}

impl Endpoint {
    fn parse(text: &str) -> Result<Self, String> {
        let (scheme, bare) = text.split_once("://").unwrap_or(("", text));
        let (host, path) = bare.split_at(bare.find('/').unwrap_or(bare.len()));
        if !reference::is_host(host) || !["", "http", "https"].contains(&scheme) {
            return Err("expected http://HOST[:PORT][/PATH] or https://HOST[:PORT][/PATH]".into());
        }
        let is_local = |name: &str| {
            let address = name.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
            name == "localhost" || address.is_ok_and(|it| it.is_loopback())
        };
        let is_plain =
            host.rsplit_once(':').is_some_and(|(it, port)| is_local(it) && port != "443");
        let scheme = match scheme {
            "" if is_plain => "http",
            "" => "https",
            given => given,
        };
        let path = Some(path.trim_end_matches('/')).filter(|it| !it.is_empty()).unwrap_or("/v2");
        let served_by = if host == DOCKER_HUB { DOCKER_HUB_HOSTS[0] } else { host };
        Ok(Self { registry: registry(host)?, url: format!("{scheme}://{served_by}{path}") })
    }
}

/// The mirrors are tried in their order, then the registry itself.
fn hosts_toml(name: &str, mirrors: &[Endpoint], tls: &BTreeMap<String, String>) -> String {
    let tls_of = |name: &str| tls.get(name).or(tls.get(ANY)).map_or("", String::as_str);
    let mut text = tls_of(name).to_owned();
    // Otherwise containerd takes a registry on localhost for a plain one, whatever its certificates.
    if ![ANY, DOCKER_HUB].contains(&name) && !["", SKIP_VERIFY].contains(&text.as_str()) {
        let _ = writeln!(text, "server = \"https://{name}\"");
    }
    // containerd 1.6 rejects a file without this table.
    text.push_str("[host]\n");
    for Endpoint { registry, url } in mirrors {
        let tls = if url.starts_with("https:") { tls_of(registry) } else { "" };
        let usual = "capabilities = [\"pull\", \"resolve\"]\noverride_path = true\n";
        let _ = write!(text, "[host.{}]\n{usual}{tls}", quoted(url));
    }
    text
}

/// A JSON string is a TOML string, too.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Registries, String> {
        Registries::parse(text, "/etc".as_ref())
    }

    fn mirrors(all: &Registries, name: &str) -> Vec<String> {
        let lines = all.hosts[name].lines().filter_map(|line| line.strip_prefix("[host.\""));
        lines.map(|line| line.trim_end_matches("\"]").to_owned()).collect()
    }

    #[test]
    fn mirrors_keep_their_order_and_get_their_own_tls_settings() {
        let all = parse(
            "mirrors:\n  docker.io:\n    endpoint: [z.example:5000, 'http://a.example/v2/hub/', \
             'localhost:5000', 'https://z.example:5000/']\n  \
             quay.io: {endpoint: [a.example], rewrite: {'^(.*)$': quay/$1}}\n\
             configs:\n  'z.example:5000':\n    tls:\n      ca_file: passwd\n      key_file:\n",
        )
        .unwrap();
        assert_eq!(
            mirrors(&all, "docker.io"),
            ["https://z.example:5000/v2", "http://a.example/v2/hub", "http://localhost:5000/v2"]
        );
        assert_eq!(mirrors(&all, "quay.io"), ["https://a.example/v2/quay"]);
        let hub: toml::Table = all.hosts["docker.io"].parse().unwrap();
        assert_eq!(hub["host"]["https://z.example:5000/v2"]["ca"].as_str(), Some("/etc/passwd"));
        assert!(!hub.contains_key("ca") && all.warnings.is_empty());
        assert!(all.hosts["z.example:5000"].starts_with("ca = \"/etc/passwd\"\n"));
    }

    #[test]
    fn the_wildcard_applies_where_nothing_else_does() {
        let all = parse(
            "mirrors: {'*': {endpoint: [m.example]}}\n\
             configs: {docker.io: null, '*': {tls: {insecure_skip_verify: true}}}",
        )
        .unwrap();
        assert!(all.hosts["_default"].starts_with(SKIP_VERIFY));
        assert!(all.hosts["docker.io"].starts_with("[host]"));
        assert_eq!(mirrors(&all, "docker.io"), ["https://m.example/v2"]);
    }

    #[test]
    fn a_switch_may_be_quoted() {
        let all = parse("configs: {'*': {tls: {insecure_skip_verify: 'true'}}}").unwrap();
        assert!(all.hosts["_default"].starts_with(SKIP_VERIFY));
    }

    #[test]
    fn logins_go_to_the_hosts_that_are_talked_to() {
        let all = parse(
            "configs:\n  https://index.docker.io/v2: {auth: {username: u, password: 0123}}\n  \
             r.example: {auth: {auth: dTpw}}",
        )
        .unwrap();
        assert_eq!(all.logins["registry-1.docker.io"].password, "0123");
        assert_eq!(all.logins["r.example"].password, "p");
    }

    #[test]
    fn mistakes_are_named_with_their_place() {
        for (text, place) in [
            ("mirrors:\n  a.b:\n    endpoint: [ftp://c]", "mirrors.\"a.b\".endpoint[0]"),
            ("mirrors:\n  ../x:", "mirrors.\"../x\""),
            ("configs: {a.b: {tls: {cert_file: c}}}", "configs.\"a.b\".tls"),
            ("configs:\n  a.b:\n    auth: {password: hunter2\n    tls: [", "line"),
        ] {
            let error = parse(text).err().unwrap();
            assert!(error.contains(place) && !error.contains("hunter2"), "{error}");
        }
        let all = parse("mirrors: {a.b: {endpoints: [c], rewrite: {'^x/(.*)': y/$1}}}").unwrap();
        assert_eq!(
            all.warnings[0],
            "mirrors.\"a.b\".endpoints: unknown field (did you mean endpoint?)"
        );
        assert!(all.warnings[1].starts_with("mirrors.\"a.b\".rewrite."));
        for empty in ["", "# nothing yet\n", "mirrors:\nconfigs:\n"] {
            assert!(parse(empty).unwrap().hosts.is_empty());
        }
    }
}
