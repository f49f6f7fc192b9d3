//! Compresses large responses with gzip, piece by piece, as kube-apiserver does. Watches and logs
//! are not compressed, because buffering would delay them.

use std::io::{self, Write as _};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::stream;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, HeaderMap, HeaderValue, VARY};
use http_body::Body as _;
use http_body_util::BodyExt as _;

use crate::base::body::{self, ResponseBody};
use crate::base::exchange::Response;
use crate::base::limits::{LIST_PIECE_BYTES, RESPONSE_SMALL_BYTES_MAX};
use crate::base::streamed::{self, Collection, Part};
use crate::base::turn::Turn;

/// A body that is being compressed. If it fails, the gzip trailer is never written.
struct Gzip {
    /// `None` after its end.
    plain: Option<ResponseBody>,
    /// The rest of its current frame.
    unread: Bytes,
    encoder: GzEncoder<Vec<u8>>,
    turn: Turn,
}

pub(super) fn accepts_gzip(headers: &HeaderMap) -> bool {
    let accepted = headers.get(ACCEPT_ENCODING).and_then(|one| one.to_str().ok());
    accepted.unwrap_or_default().split(',').any(|one| one.trim() == "gzip")
}

/// Compresses a long list, and any response whose size is known and large.
pub(super) async fn compressed(response: Response) -> Response {
    let size = response.body().size_hint().exact();
    let is_large =
        size.map_or(Collection::is_in(&response), |size| size > RESPONSE_SMALL_BYTES_MAX as u64);
    // A proxied response already has a `Content-Length`, and its size is unbounded.
    let is_passed_on = response.headers().contains_key(http::header::CONTENT_LENGTH);
    if !is_large || is_passed_on || response.headers().contains_key(CONTENT_ENCODING) {
        return response;
    }
    let (mut parts, plain) = response.into_parts();
    parts.headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    parts.headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
    let mut packed = Gzip::body(plain);
    // What was in memory as a whole keeps a length.
    if size.is_some() {
        packed = match packed.collect().await {
            Ok(whole) => body::full(whole.to_bytes()),
            Err(error) => streamed::body(stream::iter([Err(error)])),
        };
    }
    http::Response::from_parts(parts, packed)
}

impl Gzip {
    fn body(plain: ResponseBody) -> ResponseBody {
        let encoder = GzEncoder::new(Vec::new(), Compression::fast());
        let gzip = Self { plain: Some(plain), unread: Bytes::new(), encoder, turn: Turn::begin() };
        streamed::body(stream::unfold(gzip, |mut it| async move { Some((it.next().await, it)) }))
    }

    async fn next(&mut self) -> io::Result<Part> {
        while self.encoder.get_ref().len() < LIST_PIECE_BYTES
            && let Some(plain) = &mut self.plain
        {
            if !self.unread.is_empty() {
                self.turn.yield_if_over().await;
                let piece = self.unread.split_to(self.unread.len().min(LIST_PIECE_BYTES));
                self.encoder.write_all(&piece)?;
            } else if let Some(frame) = plain.frame().await {
                self.unread = frame?.into_data().unwrap_or_default();
            } else {
                self.plain = None;
                self.encoder.try_finish()?;
            }
        }
        let piece = std::mem::take(self.encoder.get_mut());
        Ok(if piece.is_empty() { Part::Finished } else { Part::Data(piece.into()) })
    }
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

    #[tokio::test]
    async fn a_long_list_is_compressed_as_a_stream_that_fails_with_it() {
        let mut noise = vec![0; 3 * LIST_PIECE_BYTES];
        kijabi_common::rng::fill(&mut noise);
        for is_whole in [true, false] {
            let parts = [Part::Data(noise.clone().into())].into_iter();
            let parts = parts.chain(is_whole.then_some(Part::Finished)).map(Ok);
            let mut response = Response::new(streamed::body(stream::iter(parts)));
            let _unsent = Collection::mark(&mut response);
            let (mut body, mut packed) = (compressed(response).await.into_body(), Vec::new());
            let end = loop {
                match body.frame().await {
                    Some(Ok(frame)) => packed.push(frame.into_data().unwrap()),
                    end => break end,
                }
            };
            let mut back = Vec::new();
            let read = flate2::read::GzDecoder::new(&packed.concat()[..]).read_to_end(&mut back);
            assert!(!packed.is_empty());
            assert_eq!([end.is_none(), read.is_ok() && back == noise], [is_whole; 2]);
        }
    }

    #[test]
    fn the_header_may_name_several_encodings() {
        for (given, takes) in [("gzip", true), ("deflate, gzip", true), ("gzip;q=0", false)] {
            let headers = HeaderMap::from_iter([(ACCEPT_ENCODING, given.parse().unwrap())]);
            assert_eq!(accepts_gzip(&headers), takes, "{given}");
        }
    }
}
