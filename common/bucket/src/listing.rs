//! Lists a bucket, and refuses pages that would end a listing too early.
//!
//! `object_store` takes any XML without a continuation token for the last page, even an error.

use std::collections::HashSet;

use http::{StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use object_store::aws::AmazonS3;
use object_store::client::{HttpError, HttpErrorKind, HttpResponse};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path as Key;
use quick_xml::events::Event;
use serde::Deserialize;

/// A page has 1,000 keys of up to 1 KiB.
const PAGE_BYTES_MAX: usize = 16 << 20;
const PAGES_MAX: usize = 100_000;
const OBJECTS_MAX: usize = 10_000_000;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    #[serde(default)]
    is_truncated: String,
    #[serde(default)]
    next_continuation_token: String,
}

#[derive(Debug, PartialEq, Eq)]
enum Flaw {
    /// It is one of S3's errors, or no page at all.
    NoPage,
    NoToken,
}

/// Names and sizes of the objects directly below a key.
pub(crate) async fn all(store: &AmazonS3, key: &Key) -> object_store::Result<Vec<(String, u64)>> {
    let prefix = (!key.as_ref().is_empty()).then(|| format!("{key}/"));
    let mut options = PaginatedListOptions { delimiter: Some("/".into()), ..Default::default() };
    let mut objects = Vec::new();
    let mut tokens = HashSet::new();
    loop {
        let page = store.list_paginated(prefix.as_deref(), options.clone()).await?;
        let found = page.result.objects.iter();
        objects.extend(found.filter_map(|it| Some((it.location.filename()?.to_owned(), it.size))));
        let Some(token) = page.page_token.filter(|it| !it.is_empty()) else { return Ok(objects) };
        if !tokens.insert(token.clone()) || tokens.len() > PAGES_MAX || objects.len() > OBJECTS_MAX
        {
            let source = "the listing does not end".into();
            return Err(object_store::Error::Generic { store: "S3", source });
        }
        options.page_token = Some(token);
    }
}

pub(crate) fn is_request(uri: &Uri) -> bool {
    uri.query().is_some_and(|query| query.split('&').any(|it| it == "list-type=2"))
}

/// Passes on a successful reply if it is a page that shows whether another follows.
pub(crate) async fn checked(reply: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (mut head, body) = reply.into_parts();
    let body = Limited::new(body, PAGE_BYTES_MAX).collect().await;
    let body = body.map_err(|it| HttpError::new_boxed(HttpErrorKind::Interrupted, it))?.to_bytes();
    match flaw(&String::from_utf8_lossy(&body)) {
        None => {}
        // It is then repeated and reported like any other failure of the server.
        Some(Flaw::NoPage) => head.status = StatusCode::BAD_GATEWAY,
        Some(Flaw::NoToken) => {
            let why = "a page of the listing is truncated and has no continuation token: the server \
                       must support ListObjectsV2";
            return Err(HttpError::new(HttpErrorKind::Decode, std::io::Error::other(why)));
        }
    }
    Ok(HttpResponse::from_parts(head, body.into()))
}

fn flaw(xml: &str) -> Option<Flaw> {
    let mut reader = quick_xml::Reader::from_str(xml);
    let is_list = loop {
        match reader.read_event() {
            // Servers differ in the rest of this name.
            Ok(Event::Start(root) | Event::Empty(root)) => {
                break root.local_name().as_ref().starts_with("List");
            }
            Ok(Event::Eof) | Err(_) => break false,
            Ok(_) => {}
        }
    };
    let Some(page) = quick_xml::de::from_str::<Page>(xml).ok().filter(|_| is_list) else {
        return Some(Flaw::NoPage);
    };
    let is_truncated = matches!(page.is_truncated.trim(), "true" | "True" | "1");
    (is_truncated && page.next_continuation_token.is_empty()).then_some(Flaw::NoToken)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_page_that_shows_whether_another_follows_is_taken() {
        let page = |inner: &str| {
            format!(
                "<?xml version=\"1.0\"?>\n<ListBucketResult xmlns=\"x\"><Contents><Key>Error</Key>\
                 </Contents>{inner}</ListBucketResult>"
            )
        };
        let truncated = |more: &str| page(&format!("<IsTruncated>true</IsTruncated>{more}"));
        for (xml, expected) in [
            (page("<IsTruncated>false</IsTruncated>"), None),
            (truncated("<NextContinuationToken>a</NextContinuationToken>"), None),
            (truncated("<NextContinuationToken/>"), Some(Flaw::NoToken)),
            (truncated("<NextMarker>a</NextMarker>"), Some(Flaw::NoToken)),
            (page("").replace("</ListBucketResult>", ""), Some(Flaw::NoPage)),
            ("<Error><Code>InternalError</Code></Error>".into(), Some(Flaw::NoPage)),
            ("<html><body>Please log in</body></html>".into(), Some(Flaw::NoPage)),
            (String::new(), Some(Flaw::NoPage)),
        ] {
            assert_eq!(flaw(&xml), expected, "{xml}");
        }
    }
}
