//! URLs, parsed and escaped as by Go's `net/url`.

use std::fmt::Write as _;

/// A URL: an absolute one, or an absolute path.
#[derive(Clone, Debug, PartialEq)]
pub struct Url {
    pub(crate) scheme: String,
    pub(crate) host: String,
    pub(crate) path: String,
    pub(crate) query: String,
    /// The original string, by which URLs are compared.
    pub(crate) text: String,
}

impl Url {
    /// Parses a URL. Errors have Go's messages.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let failed = |why: String| format!("parse {text:?}: {why}");
        if text.is_empty() {
            return Err(failed("empty url".into()));
        }
        if text.bytes().any(|byte| byte < b' ' || byte == 0x7f) {
            return Err(failed("net/url: invalid control character in URL".into()));
        }
        let (scheme, rest) = scheme(text).map_err(failed)?;
        let rest = rest.split_once('#').map_or(rest, |(before, _)| before);
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        if !rest.starts_with('/') && scheme.is_empty() {
            return Err(failed("invalid URI for request".into()));
        }
        let has_host = !scheme.is_empty() && rest.starts_with("//");
        let (host, path) = if has_host {
            let rest = &rest[2..];
            rest.split_at(rest.find('/').unwrap_or(rest.len()))
        } else if rest.starts_with('/') {
            ("", rest)
        } else {
            ("", "")
        };
        let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
        check_host(host).map_err(failed)?;
        unescaped(path, false).map_err(failed)?;
        Ok(Self {
            scheme: scheme.to_ascii_lowercase(),
            host: host.into(),
            path: path.into(),
            query: query.into(),
            text: text.into(),
        })
    }

    pub(crate) fn host_and_port(&self) -> (&str, &str) {
        let end = self.host.rfind(']').map_or(0, |end| end + 1);
        match self.host[end..].rfind(':') {
            Some(at) => (&self.host[..end + at], &self.host[end + at + 1..]),
            None => (&self.host, ""),
        }
    }
}

/// The scheme, if there is one, and what follows it.
fn scheme(text: &str) -> Result<(&str, &str), String> {
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' => {}
            b'0'..=b'9' | b'+' | b'-' | b'.' if at > 0 => {}
            b':' if at == 0 => return Err("missing protocol scheme".into()),
            b':' => return Ok((&text[..at], &text[at + 1..])),
            _ => break,
        }
    }
    Ok(("", text))
}

fn check_host(host: &str) -> Result<(), String> {
    let port = match host.strip_prefix('[') {
        Some(_) => match host.rfind(']') {
            Some(end) => &host[end + 1..],
            None => return Err("missing ']' in host".into()),
        },
        None => host.find(':').map_or("", |at| &host[at..]),
    };
    let digits = port.strip_prefix(':').unwrap_or(port);
    let is_port = port.is_empty() || port.starts_with(':');
    if !is_port || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(format!("invalid port {port:?} after host"));
    }
    let is_odd = |ch: char| ch == ' ' || "\"<>\\^`{|}".contains(ch);
    match host.chars().find(|ch| is_odd(*ch)) {
        Some(ch) => Err(format!("invalid character {:?} in host name", ch.to_string())),
        None => unescaped(host, false).map(|_| ()),
    }
}

/// Percent-decodes a string. In a query, `+` is a space.
pub(crate) fn unescaped(text: &str, is_query: bool) -> Result<String, String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        match first {
            b'%' => {
                let digit = |at: usize| char::from(*after.get(at)?).to_digit(16);
                let (Some(high), Some(low)) = (digit(0), digit(1)) else {
                    let shown = String::from_utf8_lossy(&after[..after.len().min(2)]);
                    return Err(format!("invalid URL escape {:?}", format!("%{shown}")));
                };
                bytes.push((high * 16 + low) as u8);
                rest = &after[2..];
            }
            b'+' if is_query => bytes.push(b' '),
            other => bytes.push(*other),
        }
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Percent-encodes a path.
pub(crate) fn escaped(path: &str) -> String {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~!$&'()*+,;=:@/[]%".contains(&byte);
    if path.bytes().all(fits) {
        return path.into();
    }
    let plain = unescaped(path, false).unwrap_or_else(|_| path.into());
    let mut out = String::with_capacity(plain.len() * 3);
    for byte in plain.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~$&+,/:;=@".contains(&byte) {
            out.push(char::from(byte));
        } else {
            let _ = write!(out, "%{byte:02X}");
        }
    }
    out
}
