//! `enable-cors` and related annotations, with ingress-nginx's defaults.

use http::header::{self, HeaderName, HeaderValue};

use crate::snippet::{Edit, Operation};

const ORIGINS: &str = "cors-allow-origin";
pub(crate) const CREDENTIALS: &str = "cors-allow-credentials";
/// The annotations whose text is a header's value, and their defaults.
const TEXTS: [(&str, &str); 4] = [
    ("allow-methods", "GET, PUT, POST, DELETE, PATCH, OPTIONS"),
    (
        "allow-headers",
        "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,\
         Range,Authorization",
    ),
    ("expose-headers", ""),
    ("max-age", "1728000"),
];
const VALUE_BYTES_MAX: usize = 8 << 10;

#[derive(Debug, thiserror::Error)]
#[error("{0} is invalid")]
pub(crate) struct Invalid(String);

#[derive(Debug)]
pub(crate) struct Cors {
    /// In lower case. A `*` stands for one label or, alone, for any origin.
    origins: Vec<String>,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl Cors {
    pub(crate) fn is_companion(name: &str) -> bool {
        [ORIGINS, CREDENTIALS].contains(&name)
            || TEXTS.iter().any(|it| name.strip_prefix("cors-") == Some(it.0))
    }

    /// `credentials` is `None` if that annotation is not a boolean.
    pub(crate) fn parse<'a>(
        get: impl Fn(&str) -> Option<&'a str>,
        credentials: Option<bool>,
    ) -> Result<Self, Invalid> {
        let text = |name: &str, usual: &'a str| {
            let given = get(name).unwrap_or(usual);
            let is_plain = given.len() <= VALUE_BYTES_MAX && !given.contains('$');
            is_plain.then(|| given.replace('\n', " ")).ok_or_else(|| Invalid(name.to_owned()))
        };
        let mut headers = Vec::new();
        for (suffix, usual) in TEXTS {
            let name = format!("cors-{suffix}");
            let value = HeaderValue::from_bytes(text(&name, usual)?.as_bytes()).ok();
            let header = HeaderName::try_from(format!("access-control-{suffix}")).ok();
            headers.push(header.zip(value).ok_or(Invalid(name))?);
        }
        headers.retain(|(_, value)| !value.is_empty());
        if credentials.ok_or_else(|| Invalid(CREDENTIALS.to_owned()))? {
            headers
                .push((header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true")));
        }
        let origins =
            text(ORIGINS, "*")?.split(',').map(|it| it.trim().to_ascii_lowercase()).collect();
        Ok(Self { origins, headers })
    }

    /// The headers of a response to this origin, if it is allowed.
    pub(crate) fn edits(&self, origin: Option<&HeaderValue>) -> Option<Vec<Edit>> {
        // A `*` is sent literally, so that browsers send no credentials from arbitrary origins.
        let allowed = if self.origins.iter().any(|it| it == "*") {
            HeaderValue::from_static("*")
        } else {
            let lower = origin?.to_str().ok()?.to_ascii_lowercase();
            origin.filter(|_| self.origins.iter().any(|it| covers(it, &lower)))?.clone()
        };
        let all =
            self.headers.iter().cloned().chain([(header::ACCESS_CONTROL_ALLOW_ORIGIN, allowed)]);
        Some(all.map(|(name, value)| Edit { operation: Operation::Set, name, value }).collect())
    }
}

fn covers(pattern: &str, origin: &str) -> bool {
    let Some((scheme, domain)) = pattern.split_once("://*.") else { return pattern == origin };
    let parts = origin.strip_prefix(scheme).and_then(|it| it.strip_prefix("://")?.split_once('.'));
    parts.is_some_and(|(label, rest)| {
        rest == domain
            && !label.is_empty()
            && label.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-')
    })
}
