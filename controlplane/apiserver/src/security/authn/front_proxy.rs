//! Request header authentication: a front proxy with a trusted client certificate asserts the user
//! in headers.

use std::collections::BTreeMap;

use http::HeaderMap;
use percent_encoding::percent_decode_str;

use crate::base::user::User;

/// The `--requestheader-*` flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestHeaders {
    /// Common names of the proxies' certificates; any if there are none.
    pub allowed_names: Vec<String>,
    /// Headers with the user name. The first one present is used.
    pub username: Vec<String>,
    /// Headers with the uid.
    pub uid: Vec<String>,
    /// Headers with groups.
    pub group: Vec<String>,
    /// Prefixes of the headers with extra attributes.
    pub extra_prefix: Vec<String>,
}

impl Default for RequestHeaders {
    /// As kubeadm sets them.
    fn default() -> Self {
        Self {
            allowed_names: vec!["front-proxy-client".into()],
            username: vec!["X-Remote-User".into()],
            uid: vec!["X-Remote-Uid".into()],
            group: vec!["X-Remote-Group".into()],
            extra_prefix: vec!["X-Remote-Extra-".into()],
        }
    }
}

impl RequestHeaders {
    /// Whether a certificate with this common name may be a proxy's.
    pub(crate) fn allows(&self, common_name: &str) -> bool {
        self.allowed_names.is_empty() || self.allowed_names.iter().any(|one| one == common_name)
    }

    /// The user that the headers name, if they name one.
    pub(super) fn user(&self, headers: &HeaderMap) -> Option<User> {
        let values = |names: &[String]| -> Vec<String> {
            let all = names.iter().flat_map(|name| headers.get_all(name.as_str()).iter());
            let texts = all.filter_map(|value| value.to_str().ok());
            texts.filter(|text| !text.is_empty()).map(str::to_owned).collect()
        };
        let first = |names: &[String]| values(names).into_iter().next();
        let name = first(&self.username)?;
        let mut extra: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (header, value) in headers {
            let key = self.extra_prefix.iter().find_map(|prefix| {
                header.as_str().strip_prefix(prefix.to_ascii_lowercase().as_str())
            });
            if let (Some(key), Ok(value)) = (key, value.to_str()) {
                let key = percent_decode_str(key).decode_utf8_lossy().into_owned();
                extra.entry(key).or_default().push(value.to_owned());
            }
        }
        let uid = first(&self.uid).unwrap_or_default();
        Some(User { name, uid, groups: values(&self.group), extra })
    }

    /// Removes the identity headers, so that a client cannot pass them to a backend.
    pub(super) fn strip(&self, headers: &mut HeaderMap) {
        let own = [&self.username, &self.uid, &self.group];
        let names: Vec<_> = headers
            .keys()
            .filter(|name| {
                let is_own = |one: &String| name.as_str().eq_ignore_ascii_case(one);
                let is_extra = |prefix: &String| {
                    let start = name.as_str().get(..prefix.len());
                    start.is_some_and(|start| start.eq_ignore_ascii_case(prefix))
                };
                own.into_iter().flatten().any(is_own)
                    || self.extra_prefix.iter().any(is_extra)
                    || name.as_str().starts_with("x-remote-")
            })
            .cloned()
            .collect();
        for name in names {
            headers.remove(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn request_headers_identify_the_user_and_are_stripped() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("x-remote-user", "ada"),
            ("x-remote-group", "dev"),
            ("x-remote-group", "ops"),
            ("x-remote-extra-example.org%2fteam", "blue"),
            ("accept", "x"),
        ] {
            headers.append(name, HeaderValue::from_static(value));
        }
        let settings = RequestHeaders::default();
        let user = settings.user(&headers).unwrap();
        assert_eq!(
            (user.name.as_str(), &user.groups[..]),
            ("ada", &["dev".into(), "ops".into()][..])
        );
        assert_eq!(user.extra["example.org/team"], ["blue"]);
        settings.strip(&mut headers);
        assert_eq!(headers.keys().map(|name| name.as_str()).collect::<Vec<_>>(), ["accept"]);
        assert_eq!(settings.user(&headers), None);
        assert!(settings.allows("front-proxy-client") && !settings.allows("kubelet"));
    }
}
