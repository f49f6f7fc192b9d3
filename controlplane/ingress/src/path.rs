//! A request's path in the forms in which backends may read it.
//!
//! Rules are matched against the normalised path, as in nginx. Backends differ in how they normalise,
//! so none is ever sent a `.` or `..` segment, and access rules are checked for every reading.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};

/// Characters that must be percent-encoded in a path.
pub(crate) const ILLEGAL: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'<')
    .add(b'>')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');
/// Characters to encode again in a decoded path.
pub(crate) const ESCAPED: &AsciiSet = &ILLEGAL.add(b'%').add(b'?');

#[derive(Debug)]
pub(crate) struct Path<'a> {
    /// What the backend gets: the client's own spelling, unless that has dot segments.
    pub(crate) sent: Cow<'a, str>,
    /// Decoded, without repeated slashes and dot segments.
    pub(crate) normal: Vec<u8>,
    /// As the most forgiving backend reads it.
    pub(crate) lenient: Vec<u8>,
}

impl<'a> Path<'a> {
    pub(crate) fn parse(raw: &'a str) -> Result<Self, &'static str> {
        let is_escape =
            |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
        let decoded = decode(raw.as_bytes());
        if !raw.starts_with('/') || !raw.split('%').skip(1).all(is_escape) || decoded.contains(&0) {
            return Err("the path is malformed");
        }
        let normal = resolve(&decoded).ok_or("the path leads above the root")?;
        let lenient = lenient(&normal).ok_or("the path has a disguised dot segment")?;
        let sent = if segments(&decoded).any(is_dots) {
            percent_encode(&normal, ESCAPED).to_string().into()
        } else {
            raw.into()
        };
        Ok(Self { sent, normal, lenient })
    }
}

pub(crate) fn decode(path: &[u8]) -> Vec<u8> {
    percent_decode(path).collect()
}

/// Merges slashes and resolves dot segments. `None` if that leaves the root.
pub(crate) fn resolve(path: &[u8]) -> Option<Vec<u8>> {
    let mut kept: Vec<&[u8]> = vec![b""];
    let mut is_directory = true;
    for segment in segments(path) {
        is_directory = segment.is_empty() || is_dots(segment);
        if segment == b".." {
            kept.pop().filter(|parent| !parent.is_empty())?;
        } else if !is_directory {
            kept.push(segment);
        }
    }
    if is_directory {
        kept.push(b"");
    }
    Some(kept.join(&b'/'))
}

/// Decodes once more, takes `\` for `/` as Windows does, and drops `;parameters` as servlet containers
/// do. `None` if that shows a dot segment.
pub(crate) fn lenient(path: &[u8]) -> Option<Vec<u8>> {
    let decoded = decode(path);
    let bare: Vec<&[u8]> = decoded
        .split(|byte| matches!(byte, b'/' | b'\\'))
        .filter_map(|segment| segment.split(|byte| *byte == b';').next())
        .map(<[u8]>::trim_ascii)
        .collect();
    if bare.iter().copied().any(is_dots) { None } else { resolve(&bare.join(&b'/')) }
}

fn segments(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/')
}

fn is_dots(segment: &[u8]) -> bool {
    matches!(segment, b"." | b"..")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dot_segments_change_what_the_backend_gets() {
        for (raw, sent, normal) in [
            ("/", "/", "/"),
            ("/a//b%2Fc%20d/", "/a//b%2Fc%20d/", "/a/b/c d/"),
            ("/a/../b/./c%3F", "/b/c%3F", "/b/c?"),
            ("/a%2f%2E%2e%2fb", "/b", "/b"),
            ("/a/b/..", "/a/", "/a/"),
            ("/a/..", "/", "/"),
            ("/a..b/...", "/a..b/...", "/a..b/..."),
        ] {
            let path = Path::parse(raw).unwrap();
            assert_eq!((&*path.sent, path.normal.as_slice()), (sent, normal.as_bytes()), "{raw}");
        }
        for raw in [
            "*",
            "/..",
            "/a/../..",
            "/%",
            "/%zz",
            "/a%00",
            "/a/..;/b",
            "/a/..%5cb",
            "/a/%252e%252e/b",
        ] {
            assert!(Path::parse(raw).is_err(), "{raw}");
        }
    }
}
