//! Rewrites the links in proxied HTML as it streams, so that they also go through the proxy.
//!
//! Relative links, links to other hosts and overlong tags are left unchanged.

use crate::base::limits::HTML_TAG_BYTES_MAX;

/// The attributes with links, by tag.
const LINKS: [(&str, &[&str]); 25] = [
    ("a", &["href"]),
    ("applet", &["codebase"]),
    ("area", &["href"]),
    ("audio", &["src"]),
    ("base", &["href"]),
    ("blockquote", &["cite"]),
    ("body", &["background"]),
    ("button", &["formaction"]),
    ("command", &["icon"]),
    ("del", &["cite"]),
    ("embed", &["src"]),
    ("form", &["action"]),
    ("frame", &["longdesc", "src"]),
    ("head", &["profile"]),
    ("html", &["manifest"]),
    ("iframe", &["longdesc", "src"]),
    ("img", &["longdesc", "src", "usemap"]),
    ("input", &["src", "usemap", "formaction"]),
    ("ins", &["cite"]),
    ("link", &["href"]),
    ("object", &["classid", "codebase", "data", "usemap"]),
    ("q", &["cite"]),
    ("script", &["src"]),
    ("source", &["src"]),
    ("video", &["poster", "src"]),
];
/// Raw text elements, which contain no tags.
const RAW_TEXT_ELEMENTS: [&str; 8] =
    ["iframe", "noembed", "noframes", "script", "style", "textarea", "title", "xmp"];

/// Maps the backend's URLs to the proxy's.
#[derive(Clone, Debug)]
pub(super) struct UrlMapping {
    /// The proxy path to prepend.
    pub(super) prefix: String,
    /// The backend's host and port.
    pub(super) backend: String,
    /// The request's `Host`.
    pub(super) host: String,
}

impl UrlMapping {
    /// Rewrites one link.
    pub(super) fn link(&self, link: &str) -> String {
        let (scheme, rest) = match link.split_once("://") {
            Some((scheme, rest)) if scheme.bytes().all(|b| b.is_ascii_alphanumeric()) => {
                (Some(scheme), rest)
            }
            _ => (None, link),
        };
        let rest = if scheme.is_some() { Some(rest) } else { link.strip_prefix("//") };
        let (host, path) = match rest {
            Some(rest) => rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len())),
            None => ("", link),
        };
        let is_other = !host.is_empty() && host != self.backend && host != self.host;
        if is_other || !path.starts_with('/') {
            return link.to_owned();
        }
        // A link to the host that the client asked may keep it.
        let front = if !host.is_empty() && host == self.host {
            link.strip_suffix(path).unwrap_or_default()
        } else {
            ""
        };
        let prefix = if path.starts_with(&self.prefix) { "" } else { &self.prefix };
        format!("{front}{prefix}{path}")
    }
}

/// Rewrites a page that comes in pieces.
#[derive(Debug)]
pub(super) struct Rewriter {
    url_mapping: UrlMapping,
    /// Input that has not been processed yet.
    held: Vec<u8>,
    /// The terminator of the current comment or raw text element.
    until: Option<String>,
}

impl Rewriter {
    pub(super) fn new(url_mapping: UrlMapping) -> Self {
        Self { url_mapping, held: Vec::new(), until: None }
    }

    /// Consumes a chunk and returns the output that is ready.
    pub(super) fn push(&mut self, piece: &[u8]) -> Vec<u8> {
        self.held.extend_from_slice(piece);
        let held = std::mem::take(&mut self.held);
        let mut out = Vec::with_capacity(held.len());
        let mut rest = held.as_slice();
        while let Some(taken) = self.step(rest, &mut out) {
            rest = rest.get(taken..).unwrap_or_default();
        }
        self.held = rest.to_vec();
        out
    }

    /// Returns the remaining input at the end of the page.
    pub(super) fn finish(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.held)
    }

    /// Processes the start of `rest`. Returns the bytes consumed, or `None` if it needs more input.
    fn step(&mut self, rest: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        if rest.is_empty() {
            return None;
        }
        if let Some(end) = &self.until {
            let found = find(rest, end.as_bytes());
            let taken = found.unwrap_or_else(|| rest.len().saturating_sub(end.len() - 1));
            out.extend_from_slice(rest.get(..taken)?);
            if found.is_some() {
                self.until = None;
            }
            return (taken > 0 || found.is_some()).then_some(taken);
        }
        let begin = rest.iter().position(|byte| *byte == b'<').unwrap_or(rest.len());
        if begin > 0 {
            out.extend_from_slice(rest.get(..begin)?);
            return Some(begin);
        }
        if rest.len() < 4 {
            return None;
        }
        if rest.starts_with(b"<!--") {
            self.until = Some("-->".into());
            out.extend_from_slice(b"<!--");
            return Some(4);
        }
        if !rest.get(1)?.is_ascii_alphabetic() {
            out.push(b'<');
            return Some(1);
        }
        let Some(length) = tag_length(rest) else {
            if rest.len() < HTML_TAG_BYTES_MAX {
                return None;
            }
            out.extend_from_slice(rest);
            return Some(rest.len());
        };
        self.tag(rest.get(..length)?, out);
        Some(length)
    }

    fn tag(&mut self, tag: &[u8], out: &mut Vec<u8>) {
        let Ok(text) = std::str::from_utf8(tag) else { return out.extend_from_slice(tag) };
        let is_name = |c: char| !c.is_ascii_whitespace() && !matches!(c, '/' | '>');
        let name_end = text.get(1..).and_then(|rest| rest.find(|c| !is_name(c)));
        let (front, mut rest) = text.split_at(name_end.map_or(text.len(), |at| at + 1));
        let name = front.trim_start_matches('<').to_ascii_lowercase();
        out.extend_from_slice(front.as_bytes());
        let links = LINKS.iter().find(|one| one.0 == name).map_or(&[][..], |one| one.1);
        while let Some((before, attribute, value, after)) = next_value(rest) {
            out.extend_from_slice(before.as_bytes());
            if links.contains(&attribute.to_ascii_lowercase().as_str()) {
                out.extend_from_slice(self.url_mapping.link(value).as_bytes());
            } else {
                out.extend_from_slice(value.as_bytes());
            }
            rest = after;
        }
        out.extend_from_slice(rest.as_bytes());
        if RAW_TEXT_ELEMENTS.contains(&name.as_str()) && !text.ends_with("/>") {
            self.until = Some(format!("</{name}"));
        }
    }
}

/// The first attribute with a value: all before the value, the attribute's name, the value, the rest.
fn next_value(text: &str) -> Option<(&str, &str, &str, &str)> {
    let equals = text.find('=')?;
    let (name, _) = text.split_at(equals);
    let name = name.trim_end().rsplit(|c: char| c.is_ascii_whitespace() || c == '/').next()?;
    let rest = text.get(equals + 1..)?;
    let begin = equals + 1 + (rest.len() - rest.trim_start().len());
    let rest = text.get(begin..)?;
    let (begin, length) = match rest.chars().next()? {
        quote @ ('"' | '\'') => (begin + 1, rest.get(1..)?.find(quote)?),
        _ => (begin, rest.find(|c: char| c.is_ascii_whitespace() || c == '>')?),
    };
    let (before, rest) = text.split_at(begin);
    let (value, after) = rest.split_at(length);
    Some((before, name, value, after))
}

/// The length of the tag at the beginning, if it is there to its end.
fn tag_length(text: &[u8]) -> Option<usize> {
    let mut quote = None;
    for (at, byte) in text.iter().enumerate() {
        match (quote, *byte) {
            (None, b'>') => return Some(at + 1),
            (None, b'"' | b'\'') => quote = Some(*byte),
            (Some(open), byte) if open == byte => quote = None,
            _ => {}
        }
    }
    None
}

/// Where `wanted`, in lower case, begins in `text`, in any case.
fn find(text: &[u8], wanted: &[u8]) -> Option<usize> {
    text.windows(wanted.len()).position(|part| part.eq_ignore_ascii_case(wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url_mapping() -> UrlMapping {
        UrlMapping {
            prefix: "/api/v1/namespaces/g/pods/p/proxy".into(),
            backend: "10.0.0.1:80".into(),
            host: "localhost:8001".into(),
        }
    }

    #[test]
    fn links_to_the_same_server_lead_through_this_one() {
        for (link, want) in [
            ("/a?b=//c", "/api/v1/namespaces/g/pods/p/proxy/a?b=//c"),
            ("a/b", "a/b"),
            ("#top", "#top"),
            ("mailto:a@b", "mailto:a@b"),
            ("http://10.0.0.1:80/a", "/api/v1/namespaces/g/pods/p/proxy/a"),
            ("//10.0.0.1:80/a/", "/api/v1/namespaces/g/pods/p/proxy/a/"),
            ("http://localhost:8001/a", "http://localhost:8001/api/v1/namespaces/g/pods/p/proxy/a"),
            ("https://example.org/a", "https://example.org/a"),
            ("/api/v1/namespaces/g/pods/p/proxy/a", "/api/v1/namespaces/g/pods/p/proxy/a"),
        ] {
            assert_eq!(url_mapping().link(link), want);
        }
    }

    #[test]
    fn a_page_is_the_same_in_whatever_pieces_it_comes() {
        let page = "<!DOCTYPE html><!-- <a href=\"/no\"> --><HTML><a class=x HREF='/yes' data-href=\"/no\">1 < 2</a>\
            <script src=/yes>if (a<b) { \"<a href='/no'>\" }</SCRIPT><img alt=\"a>b\" src = \"/yes\"/><p title=\"=\">";
        let prefix = &url_mapping().prefix;
        let want = page.replace("/yes", &format!("{prefix}/yes"));
        for size in [1, 2, 3, 7, page.len()] {
            let mut rewriter = Rewriter::new(url_mapping());
            let mut got = Vec::new();
            for piece in page.as_bytes().chunks(size) {
                got.extend(rewriter.push(piece));
            }
            got.extend(rewriter.finish());
            assert_eq!(String::from_utf8(got).unwrap(), want, "pieces of {size}");
        }
    }

    #[test]
    fn an_oversized_tag_is_passed_through_unbuffered() {
        let mut rewriter = Rewriter::new(url_mapping());
        let endless = [&b"<a href=\""[..], &vec![b'x'; HTML_TAG_BYTES_MAX]].concat();
        assert_eq!(rewriter.push(&endless), endless);
    }
}
