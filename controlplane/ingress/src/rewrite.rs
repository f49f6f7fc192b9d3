//! `rewrite-target`: the path that the backend gets, built from the captures of the rule's path.

use percent_encoding::{AsciiSet, percent_encode, utf8_percent_encode};
use regex::bytes::Captures;

use crate::limits::{REWRITE_BYTES_MAX, REWRITE_CAPTURES_MAX};
use crate::path::{ESCAPED, ILLEGAL};
use crate::template::Invalid;

const ESCAPED_IN_QUERY: &AsciiSet = &ESCAPED.add(b'&').add(b'+').add(b';').add(b'=');

#[derive(Debug)]
pub(crate) struct Rewrite {
    pub(crate) target: String,
}

impl Rewrite {
    pub(crate) fn parse(target: &str) -> Result<Self, Invalid> {
        let is_capture = |rest: &str| rest.starts_with(|it: char| matches!(it, '1'..='9'));
        if !target.split('$').skip(1).all(is_capture) {
            return Err(Invalid::Form("of nginx's variables only $1 to $9 are supported"));
        }
        if target.len() > REWRITE_BYTES_MAX || target.matches('$').count() > REWRITE_CAPTURES_MAX {
            return Err(Invalid::RewriteTooLarge);
        }
        Ok(Self { target: target.to_owned() })
    }

    /// A target that is a URL is answered with a redirect.
    pub(crate) fn is_redirect(&self) -> bool {
        self.target.starts_with("http://") || self.target.starts_with("https://")
    }

    /// The new path and query. The request's query follows the target's, unless that ends in `?`.
    pub(crate) fn apply(&self, captures: Option<&Captures<'_>>, query: Option<&str>) -> String {
        let (target, query) = match self.target.strip_suffix('?') {
            Some(target) => (target, None),
            None => (self.target.as_str(), query),
        };
        let (path, own_query) = target.split_once('?').unwrap_or((target, ""));
        let mut uri = expand(path, captures, ESCAPED);
        if !uri.starts_with('/') && !self.is_redirect() {
            uri.insert(0, '/');
        }
        let own_query = expand(own_query, captures, ESCAPED_IN_QUERY);
        let queries = [own_query.as_str(), query.unwrap_or_default()];
        for (separator, query) in "?&".chars().zip(queries.into_iter().filter(|it| !it.is_empty()))
        {
            uri.push(separator);
            uri.push_str(query);
        }
        uri
    }
}

fn expand(template: &str, captures: Option<&Captures<'_>>, escaped: &'static AsciiSet) -> String {
    let mut pieces = template.split('$');
    let mut text = utf8_percent_encode(pieces.next().unwrap_or_default(), ILLEGAL).to_string();
    for (digit, literal) in pieces.filter_map(|piece| piece.split_at_checked(1)) {
        if let Some(capture) = digit.parse().ok().and_then(|index| captures?.get(index)) {
            text.extend(percent_encode(capture.as_bytes(), escaped));
        }
        text.extend(utf8_percent_encode(literal, ILLEGAL));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn captures_stay_text() {
        let regex = regex::bytes::Regex::new("^/app(/|$)(.*)").unwrap();
        for (target, path, query, wanted) in [
            ("/$2", "/app", None, "/"),
            ("/$2", "/app/a b?c%", Some("d=1"), "/a%20b%3Fc%25?d=1"),
            ("$2x$9", "/app/a", None, "/ax"),
            ("/i?p=$2", "/app/a&b", Some("d=1"), "/i?p=a%26b&d=1"),
            ("/i?", "/app/a", Some("d=1"), "/i"),
        ] {
            let captures = regex.captures(path.as_bytes());
            assert_eq!(Rewrite::parse(target).unwrap().apply(captures.as_ref(), query), wanted);
        }
    }
}
