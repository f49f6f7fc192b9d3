//! Validation of a webhook's `clientConfig`: its URL or Service reference.
//!
//! URLs are split as in Go, so that the same ones are rejected.

use kijabi_model::field::{FieldError, go_quoted};
use kijabi_model::name;
use serde_json::Value;

use super::check;
use super::look::{Look, Repeats};
use crate::custom::conversion::REVIEW_VERSIONS;

const FORM: &str = "; desired format: https://host[/path]";

/// Checks a `clientConfig`: it has either a URL or a Service.
pub(crate) fn errors(path: &str, config: &Value) -> Vec<FieldError> {
    match (config.get_or_null("url").as_str(), config.get_or_null("service")) {
        (Some(text), Value::Null) => validate_url(&format!("{path}.url"), text),
        (None, reference) if reference.is_object() => {
            validate_service(&format!("{path}.service"), reference)
        }
        _ => vec![FieldError::required(path, "exactly one of url or service is required")],
    }
}

pub(crate) fn is_known_version(version: &Value) -> bool {
    version.as_str().is_some_and(|version| REVIEW_VERSIONS.contains(&version))
}

/// Validates a webhook's review versions. `missing` is the message for an empty list.
pub(crate) fn review_versions(
    path: &str,
    versions: &Value,
    missing: &str,
    must_be_known: bool,
) -> Vec<FieldError> {
    let all = versions.as_array().map(Vec::as_slice).unwrap_or_default();
    if all.is_empty() {
        return vec![FieldError::required(path, missing)];
    }
    let repeated = Repeats::of(all, |one| one.as_str().unwrap_or_default().to_owned());
    let mut errors = Vec::new();
    for (index, version) in all.iter().enumerate() {
        let path = format!("{path}[{index}]");
        if repeated.at(index) {
            errors.push(FieldError::invalid(path, version, "duplicate version"));
            continue;
        }
        let text = version.as_str().unwrap_or_default();
        errors.extend(check::texts(&path, text, name::dns1035_label(text)));
    }
    if must_be_known && !all.iter().any(is_known_version) {
        let text = format!("must include at least one of {}", REVIEW_VERSIONS.join(", "));
        errors.push(FieldError::invalid(path, versions, &text));
    }
    errors
}

fn validate_url(path: &str, text: &str) -> Vec<FieldError> {
    let url = match Url::parse(text) {
        Ok(url) => url,
        Err(why) => {
            let text = format!("url must be a valid URL: parse {}: {why}{FORM}", go_quoted(text));
            return vec![FieldError::required(path, &text)];
        }
    };
    let mut errors = Vec::new();
    let mut refuse = |value: &str, text: &str| {
        errors.push(FieldError::invalid(path, &value.into(), text));
    };
    if url.scheme != "https" {
        refuse(&url.scheme, &format!("'https' is the only allowed URL scheme{FORM}"));
    }
    if url.host.is_empty() {
        refuse("", &format!("host must be specified{FORM}"));
    }
    if let Some(user) = url.user {
        refuse(user, "user information is not permitted in the URL");
    }
    if !url.fragment.is_empty() {
        refuse(url.fragment, "fragments are not permitted in the URL");
    }
    if !url.query.is_empty() {
        refuse(url.query, "query parameters are not permitted in the URL");
    }
    errors
}

/// The parts of a URL that matter here.
#[derive(Debug, Default, PartialEq, Eq)]
struct Url<'a> {
    scheme: String,
    user: Option<&'a str>,
    host: &'a str,
    query: &'a str,
    fragment: &'a str,
}

impl<'a> Url<'a> {
    fn parse(text: &'a str) -> Result<Self, String> {
        if text.chars().any(|ch| ch.is_ascii_control()) {
            return Err("net/url: invalid control character in URL".into());
        }
        let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
        let (scheme, rest) = split_scheme(rest)?;
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let url = Self { scheme: scheme.to_lowercase(), query, fragment, ..Self::default() };
        if let Some(rest) = rest.strip_prefix("//") {
            let end = rest.find('/').unwrap_or(rest.len());
            let (authority, path) = rest.split_at(end);
            let (user, host) = match authority.rsplit_once('@') {
                Some((user, host)) => (Some(user), host),
                None => (None, authority),
            };
            check_host(host)?;
            check_escapes(path)?;
            return Ok(Self { user, host, ..url });
        }
        let first = rest.split('/').next().unwrap_or_default();
        if url.scheme.is_empty() && first.contains(':') {
            return Err("first path segment in URL cannot contain colon".into());
        }
        if url.scheme.is_empty() || rest.starts_with('/') {
            check_escapes(rest)?;
        }
        Ok(url)
    }
}

fn split_scheme(text: &str) -> Result<(&str, &str), String> {
    for (at, ch) in text.char_indices() {
        match ch {
            'a'..='z' | 'A'..='Z' => {}
            '0'..='9' | '+' | '-' | '.' if at > 0 => {}
            ':' if at == 0 => return Err("missing protocol scheme".into()),
            ':' => return Ok((&text[..at], &text[at + 1..])),
            _ => break,
        }
    }
    Ok(("", text))
}

fn check_host(host: &str) -> Result<(), String> {
    let after_address = match host.strip_prefix('[') {
        Some(rest) => rest.split_once(']').ok_or("missing ']' in host")?.1,
        None => host.find(':').map_or("", |at| &host[at..]),
    };
    let port = after_address.strip_prefix(':');
    let is_port = port.is_some_and(|port| port.bytes().all(|byte| byte.is_ascii_digit()));
    if !after_address.is_empty() && !is_port {
        return Err(format!("invalid port {} after host", go_quoted(after_address)));
    }
    match host.chars().find(|ch| " <>\"\\^`{|}".contains(*ch)) {
        Some(odd) => Err(format!("invalid character {} in host name", go_quoted(&odd.to_string()))),
        None => check_escapes(host),
    }
}

fn check_escapes(text: &str) -> Result<(), String> {
    for (at, _) in text.match_indices('%') {
        let digits = text.as_bytes().get(at + 1..at + 3);
        if !digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit)) {
            let shown: String = text[at..].chars().take(3).collect();
            return Err(format!("invalid URL escape {}", go_quoted(&shown)));
        }
    }
    Ok(())
}

fn validate_service(path: &str, service: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    // Kubernetes swaps these two paths.
    for (field, other) in [("name", "namespace"), ("namespace", "name")] {
        if service.text(other).is_empty() {
            errors.push(FieldError::required(format!("{path}.{field}"), ""));
        }
    }
    let port = service.int("port");
    let wrong = name::in_range(port, 1, 65535);
    if !wrong.is_empty() {
        let text = format!("port is not valid: {}", wrong.join(", "));
        errors.push(FieldError::invalid(format!("{path}.port"), &port.into(), &text));
    }
    errors.extend(validate_service_path(&format!("{path}.path"), service.text("path")));
    errors
}

fn validate_service_path(path: &str, given: &str) -> Vec<FieldError> {
    let refuse = |text: &str| FieldError::invalid(path, &given.into(), text);
    if matches!(given, "" | "/") {
        return Vec::new();
    }
    if given == "//" {
        return vec![refuse("segment[0] may not be empty")];
    }
    let mut errors = Vec::new();
    if !given.starts_with('/') {
        errors.push(refuse("must start with a '/'"));
    }
    // Kubernetes skips the first character, whatever it is.
    let rest = given.char_indices().nth(1).map_or("", |(at, _)| &given[at..]);
    for (at, segment) in rest.strip_suffix('/').unwrap_or(rest).split('/').enumerate() {
        if segment.is_empty() {
            errors.push(refuse(&format!("segment[{at}] may not be empty")));
            continue;
        }
        let wrong = name::dns1123_subdomain(segment);
        errors.extend(wrong.iter().map(|text| refuse(&format!("segment[{at}]: {text}"))));
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn shown(config: Value) -> Vec<String> {
        errors("c", &config).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn urls_are_refused_as_go_refuses_them() {
        let of = |url: &str| shown(json!({ "url": url }));
        let none: [&str; 0] = [];
        assert_eq!(of("https://a.example:8443/x/y"), none);
        assert_eq!(of("https://[::1]:443"), none);
        for (url, text) in [
            (
                "http://a",
                r#"Invalid value: "http": 'https' is the only allowed URL scheme; desired format: https://host[/path]"#,
            ),
            (
                "https:///x",
                r#"Invalid value: "": host must be specified; desired format: https://host[/path]"#,
            ),
            (
                "https://u:p@a",
                r#"Invalid value: "u:p": user information is not permitted in the URL"#,
            ),
            ("https://a#b", r#"Invalid value: "b": fragments are not permitted in the URL"#),
            (
                "https://a?b=c",
                r#"Invalid value: "b=c": query parameters are not permitted in the URL"#,
            ),
            (
                "https://a:b",
                r#"Required value: url must be a valid URL: parse "https://a:b": invalid port ":b" after host; desired format: https://host[/path]"#,
            ),
            (
                "https://a/%zz",
                r#"Required value: url must be a valid URL: parse "https://a/%zz": invalid URL escape "%zz"; desired format: https://host[/path]"#,
            ),
        ] {
            assert_eq!(of(url), [format!("c.url: {text}")], "{url}");
        }
        assert_eq!(of("a").len(), 2);
    }

    #[test]
    fn services_have_a_name_a_port_and_a_plain_path() {
        let none: [&str; 0] = [];
        let good =
            json!({"service": {"name": "s", "namespace": "g", "port": 443, "path": "/a/b/"}});
        assert_eq!(shown(good), none);
        let bad = json!({"service": {"name": "s", "port": 0, "path": "/a//B"}});
        assert_eq!(
            shown(bad)[..3],
            [
                "c.service.name: Required value",
                "c.service.port: Invalid value: 0: port is not valid: must be between 1 and 65535, inclusive",
                "c.service.path: Invalid value: \"/a//B\": segment[1] may not be empty",
            ]
        );
        let both = json!({"url": "https://a", "service": {}});
        let text = "c: Required value: exactly one of url or service is required";
        assert_eq!((shown(both), shown(json!({}))), (vec![text.into()], vec![text.into()]));
    }
}
