//! gRPC's five-byte message prefix ("Length-Prefixed-Message" in gRPC over HTTP/2).
//!
//! A body may be split anywhere, even within the prefix.

use bytes::Bytes;
use http::HeaderMap;
use http_body::Frame;
use prost::Message;
use tonic::Status;

/// The compression flag and the length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// The prefix of an uncompressed message.
pub(crate) fn prefix(message_bytes: u32) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = message_bytes.to_be_bytes();
    [0, a, b, c, d]
}

/// The message length in a prefix.
pub(crate) fn message_bytes([_flag, length @ ..]: [u8; PREFIX_BYTES]) -> usize {
    u32::from_be_bytes(length) as usize
}

/// Encodes a message with its prefix. None comes near 4 GiB, because large ranges are streamed.
pub(crate) fn framed(message: &impl Message) -> Bytes {
    let mut frame = Vec::new();
    append_framed(message, &mut frame);
    frame.into()
}

/// Like [`framed`], for several messages in one buffer.
pub(crate) fn append_framed(message: &impl Message, buffer: &mut Vec<u8>) {
    let length = message.encoded_len();
    buffer.reserve(PREFIX_BYTES + length);
    buffer.extend_from_slice(&prefix(u32::try_from(length).unwrap_or(u32::MAX)));
    message.encode_raw(buffer);
}

/// The trailers frame with the call's status.
pub(crate) fn trailers(status: Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::with_capacity(2);
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

#[cfg(test)]
mod tests {
    use kijabi_proto::etcdserverpb::PutRequest;

    use super::*;

    #[test]
    fn prefix_holds_the_message_length() {
        let message =
            PutRequest { key: "k".into(), value: vec![7; 70_000].into(), ..Default::default() };
        let frame = framed(&message);
        let (header, encoded) = frame.split_first_chunk::<PREFIX_BYTES>().unwrap();
        assert_eq!((header[0], message_bytes(*header)), (0, encoded.len()));
        assert_eq!(PutRequest::decode(encoded).unwrap(), message);
    }
}
