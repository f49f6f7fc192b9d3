//! Adds the `Audit-Id`, `Cache-Control` and `Warning` headers, and ends streams at shutdown.
//! Warnings may quote client input, so they are escaped.

use futures::StreamExt as _;
use http::header::{CACHE_CONTROL, HeaderMap, HeaderName, HeaderValue, WARNING};
use kijabi_common::tasks::Shutdown;

use crate::base::exchange::{Response, Warnings};
use crate::base::streamed::{self, Part};

const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");
const AUDIT_ID_BYTES_MAX: usize = 64;

/// The client's audit id if it sent a usable one, or a new one.
pub(super) fn audit_id(headers: &HeaderMap) -> HeaderValue {
    if let Some(id) = headers.get(AUDIT_ID)
        && (1..=AUDIT_ID_BYTES_MAX).contains(&id.len())
    {
        return id.clone();
    }
    // `Uuid::new_v4` would make a system call.
    let mut random = [0; 16];
    kijabi_common::rng::fill(&mut random);
    let id = uuid::Builder::from_random_bytes(random).into_uuid();
    let mut text = uuid::Uuid::encode_buffer();
    HeaderValue::from_str(id.hyphenated().encode_lower(&mut text)).expect("a uuid is plain ASCII")
}

pub(super) fn decorate(
    mut response: Response,
    audit_id: &HeaderValue,
    warnings: &Warnings,
) -> Response {
    let headers = response.headers_mut();
    let mut audit_id = audit_id.clone();
    // Keeps it out of the HPACK table, where it would evict values that do repeat.
    audit_id.set_sensitive(true);
    headers.insert(AUDIT_ID, audit_id);
    if !headers.contains_key(CACHE_CONTROL) {
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    }
    for text in warnings.take() {
        if let Ok(value) = HeaderValue::from_bytes(warning_value(&text).as_bytes()) {
            headers.append(WARNING, value);
        }
    }
    response
}

/// `299 - "text"`, with the text quoted and kept to one line.
fn warning_value(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len() + 2);
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            ' '..='~' => quoted.push(c),
            c if c.is_control() => quoted.push(' '),
            c => quoted.push(c),
        }
    }
    format!("299 - \"{quoted}\"")
}

/// A stream that also ends when the server stops, and holds `open` until then. A watch then ends
/// cleanly, because its client resumes it; a log or a proxied body is cut short.
pub(super) fn end_with(
    response: Response,
    shutdown: Shutdown,
    open: impl Send + 'static,
    is_watch: bool,
) -> Response {
    response.map(|body| {
        let parts = streamed::parts(body).inspect(move |_| {
            let _counted = &open;
        });
        let at_stop = futures::stream::iter(is_watch.then_some(Ok(Part::Finished)));
        streamed::body(parts.take_until(async move { shutdown.wait().await }).chain(at_stop))
    })
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;
    use crate::base::body;

    #[tokio::test]
    async fn a_stop_ends_a_watch_cleanly_and_a_log_in_an_error() {
        for is_watch in [true, false] {
            let line = futures::stream::iter([Ok(Part::Data("line".into()))]);
            let endless = Response::new(streamed::body(line.chain(futures::stream::pending())));
            let shutdown = Shutdown::new();
            let mut body = end_with(endless, shutdown.clone(), (), is_watch).into_body();
            body.frame().await.unwrap().unwrap();
            shutdown.trigger();
            assert_eq!(body.collect().await.is_ok(), is_watch);
        }
    }

    #[test]
    fn warnings_are_quoted() {
        assert_eq!(
            warning_value("unknown field \"dat\"\nx"),
            "299 - \"unknown field \\\"dat\\\" x\""
        );
    }

    #[test]
    fn a_warning_keeps_text_beyond_ascii() {
        let warnings = Warnings::default();
        warnings.add("unknown field \"이름\"");
        let id = HeaderValue::from_static("id");
        let response = decorate(Response::new(body::full("")), &id, &warnings);
        assert_eq!(response.headers()[WARNING], r#"299 - "unknown field \"이름\"""#);
    }
}
