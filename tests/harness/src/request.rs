//! Requests of the etcd API. A test sets their other fields with `..`.

use bytes::Bytes;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::watch_request::RequestUnion;

/// A text as a key or a value.
pub fn text(text: &str) -> Bytes {
    Bytes::from(text.to_owned())
}

/// Writes a key.
pub fn put(key: &str, value: impl Into<Vec<u8>>) -> pb::PutRequest {
    pb::PutRequest { key: text(key), value: Bytes::from(value.into()), ..Default::default() }
}

/// Reads one key.
pub fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: text(key), ..Default::default() }
}

/// Reads the keys from `key` up to `end`.
pub fn span(key: &str, end: &str) -> pb::RangeRequest {
    pb::RangeRequest { range_end: text(end), ..get(key) }
}

/// A request as a part of a transaction.
pub fn op(request: pb::request_op::Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// A watch of the keys from `key` up to `end`, or of one key if `end` is empty.
pub fn watch(key: &str, end: &str, start_revision: i64) -> pb::WatchCreateRequest {
    let range_end = text(end);
    pb::WatchCreateRequest { key: text(key), range_end, start_revision, ..Default::default() }
}

/// Adds a watch to a stream.
pub fn create(watch: pb::WatchCreateRequest) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) }
}

/// Removes a watch from a stream.
pub fn cancel(watch_id: i64) -> pb::WatchRequest {
    let request = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
    pb::WatchRequest { request_union: Some(request) }
}

/// Asks a stream for its progress.
pub fn progress() -> pb::WatchRequest {
    let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
    pb::WatchRequest { request_union: Some(request) }
}
