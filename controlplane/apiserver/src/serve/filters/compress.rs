//! Compresses large responses with gzip, as kube-apiserver does. Streams are not compressed,
//! because buffering would delay them.

use std::io::Write as _;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, HeaderMap, HeaderValue, VARY};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use kijabi_common::tasks;

use crate::base::body;
use crate::base::exchange::Response;

const COMPRESSED_FROM_BYTES: u64 = 128 * 1024;

pub(super) fn accepts_gzip(headers: &HeaderMap) -> bool {
    let accepted = headers.get(ACCEPT_ENCODING).and_then(|one| one.to_str().ok());
    accepted.unwrap_or_default().split(',').any(|one| one.trim() == "gzip")
}

/// Compresses a response if its size is known and large.
pub(super) async fn compressed(response: Response) -> Response {
    let is_large = response.body().size_hint().exact() > Some(COMPRESSED_FROM_BYTES);
    // A proxied response already has a `Content-Length`, and its size is unbounded.
    let is_passed_on = response.headers().contains_key(http::header::CONTENT_LENGTH);
    if !is_large || is_passed_on || response.headers().contains_key(CONTENT_ENCODING) {
        return response;
    }
    let (mut parts, whole) = response.into_parts();
    let plain = match whole.collect().await {
        Ok(collected) => collected.to_bytes(),
        // Fail as the body would have while being sent.
        Err(error) => {
            let failed = futures::stream::once(async { Err(error) });
            return http::Response::from_parts(parts, crate::base::streamed::body(failed));
        }
    };
    let content = plain.clone();
    // Compressing megabytes would stall the other tasks of this thread.
    match tasks::blocking(move || gzip(&content)).await {
        Ok(Ok(bytes)) => {
            parts.headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            parts.headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
            http::Response::from_parts(parts, body::full(bytes))
        }
        // Fall back to the uncompressed body.
        Ok(Err(_)) | Err(_) => http::Response::from_parts(parts, body::full(plain)),
    }
}

fn gzip(bytes: &[u8]) -> std::io::Result<Bytes> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(bytes.len() / 8), Compression::fast());
    encoder.write_all(bytes)?;
    encoder.finish().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    async fn answered(bytes: Vec<u8>) -> (bool, Bytes) {
        let response = compressed(http::Response::new(body::full(bytes))).await;
        let marked = response.headers().contains_key(CONTENT_ENCODING);
        (marked, response.into_body().collect().await.unwrap().to_bytes())
    }

    #[tokio::test]
    async fn only_large_answers_are_compressed() {
        let small = vec![b'x'; 128 * 1024];
        assert_eq!(answered(small.clone()).await, (false, small.clone().into()));
        let large = [small, vec![b'y']].concat();
        let (marked, bytes) = answered(large.clone()).await;
        let mut back = Vec::new();
        flate2::read::GzDecoder::new(&bytes[..]).read_to_end(&mut back).unwrap();
        assert!(marked && bytes.len() < 1_000 && back == large);
    }

    #[test]
    fn the_header_may_name_several_encodings() {
        for (given, takes) in [("gzip", true), ("deflate, gzip", true), ("gzip;q=0", false)] {
            let headers = HeaderMap::from_iter([(ACCEPT_ENCODING, given.parse().unwrap())]);
            assert_eq!(accepts_gzip(&headers), takes, "{given}");
        }
    }
}
