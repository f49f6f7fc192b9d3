//! Translates tonic's decoding errors into etcd's.
//!
//! It matches tonic's error messages, so check it when upgrading tonic; the wire tests catch a
//! change.

use std::fmt::Display;

use http::Response;
use kijabi_proto::EtcdError;
use tonic::body::Body;
use tonic::{Code, Status};

/// The path of the one request that can be nested.
const TXN_PATH: &str = "/etcdserverpb.KV/Txn";

/// Replaces a decoding error with etcd's equivalent; other responses pass through.
pub(crate) fn translate(path: &str, response: Response<Body>) -> Response<Body> {
    let original = Status::from_header_map(response.headers());
    match original.and_then(|status| translation(path, &status)) {
        Some(status) => status.into_http(),
        None => response,
    }
}

/// The same for a bare status: of a unary call, or of a later message on a stream.
pub(crate) fn translate_status(path: &str, status: Status) -> Status {
    translation(path, &status).unwrap_or(status)
}

/// grpc-go's error for a message of `size` bytes.
pub(crate) fn too_large(size: impl Display, limit: impl Display) -> String {
    format!("grpc: received message larger than max ({size} vs. {limit})")
}

fn translation(path: &str, status: &Status) -> Option<Status> {
    let text = status.message();
    match status.code() {
        // A transaction beyond the decoder's recursion limit also exceeds the store's depth limit.
        Code::Internal if path == TXN_PATH && text.contains("recursion limit reached") => {
            Some(EtcdError::TooManyOps.into())
        }
        Code::OutOfRange if text.contains("decoded message length too large") => {
            let text = match numbers(text)[..] {
                [size, limit] => too_large(size, limit),
                _ => text.to_owned(),
            };
            Some(Status::resource_exhausted(text))
        }
        _ => None,
    }
}

/// The numbers in a text.
fn numbers(text: &str) -> Vec<u64> {
    text.split(|c: char| !c.is_ascii_digit()).filter_map(|word| word.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_that_is_too_large_is_refused_as_grpc_go_does() {
        let text = "Error, decoded message length too large: found 3000000 bytes, the limit is: \
                    2097152 bytes";
        let status = translation("/etcdserverpb.KV/Put", &Status::out_of_range(text)).unwrap();
        assert_eq!(status.code(), Code::ResourceExhausted);
        let expected = "grpc: received message larger than max (3000000 vs. 2097152)";
        assert_eq!(status.message(), expected);
    }

    #[test]
    fn service_errors_pass_through() {
        let compacted = Status::from(EtcdError::Compacted);
        assert!(translation("/etcdserverpb.KV/Range", &compacted).is_none());
        let internal =
            Status::internal("failed to decode Protobuf message: recursion limit reached");
        assert!(translation("/etcdserverpb.KV/Put", &internal).is_none());
        assert!(translation(TXN_PATH, &internal).is_some());
    }
}
