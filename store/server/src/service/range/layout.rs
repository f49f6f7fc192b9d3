//! The structure of a response whose keys are encoded while it is sent.

use bytes::Bytes;
use http_body::Frame;
use http_body_util::StreamBody;
use kijabi_machine::Error as MachineError;
use kijabi_machine::state::StateView;
use prost::Message;
use prost::encoding::encode_varint;
use tonic::Status;
use tonic::body::Body;

use super::encoder::{Framing, RangeEncoder};
use crate::base::error::Error;
use crate::base::framing;

pub(super) enum Layout {
    /// A gRPC message.
    Message(Vec<Layout>),
    /// A nested message, with its tag.
    Field(u8, Vec<Layout>),
    Encoded(Bytes),
    /// The keys of the next range.
    Keys(Framing),
}

/// A contiguous part of the encoded response.
pub(super) enum Part {
    Encoded(Bytes),
    Keys(Box<RangeEncoder>),
}

impl Layout {
    pub(super) fn encoded(message: &impl Message) -> Self {
        Self::Encoded(message.encode_to_vec().into())
    }

    /// Appends its parts and returns their length. `next` gives the encoder of each range in turn.
    pub(super) fn flatten(
        &self,
        next: &mut impl FnMut(Framing) -> RangeEncoder,
        parts: &mut Vec<Part>,
    ) -> Result<u64, Error> {
        let (tag, inner) = match self {
            Self::Encoded(bytes) => {
                parts.push(Part::Encoded(bytes.clone()));
                return Ok(bytes.len() as u64);
            }
            Self::Keys(format) => {
                let encoder = Box::new(next(*format));
                let length = encoder.fields_bytes();
                parts.push(Part::Keys(encoder));
                return Ok(length);
            }
            Self::Message(inner) => (None, inner),
            Self::Field(tag, inner) => (Some(*tag), inner),
        };
        let start = parts.len();
        let length = inner.iter().map(|it| it.flatten(next, parts)).sum::<Result<u64, _>>()?;
        let mut head = Vec::from_iter(tag);
        if tag.is_some() {
            encode_varint(length, &mut head);
        } else {
            head.extend(framing::prefix(
                u32::try_from(length).map_err(|_| MachineError::AnswerTooLarge)?,
            ));
        }
        let length = length + head.len() as u64;
        parts.insert(start, Part::Encoded(head.into()));
        Ok(length)
    }
}

/// The number of keys in a response.
pub(super) fn key_count(parts: &[Part]) -> usize {
    parts.iter().map(|part| if let Part::Keys(encoder) = part { encoder.rows() } else { 0 }).sum()
}

/// Encodes a response into one buffer, followed by the trailers.
pub(super) fn encode_buffered(parts: Vec<Part>, view: &dyn StateView) -> Result<Body, Error> {
    let chunks = parts.into_iter().map(|part| match part {
        Part::Encoded(bytes) => Ok(bytes),
        Part::Keys(mut encoder) => encoder.next_block(u64::MAX)?.read(view),
    });
    let message = match &chunks.collect::<Result<Vec<_>, _>>()?[..] {
        [only] => only.clone(),
        several => several.concat().into(),
    };
    let frames = [Ok(Frame::data(message)), framing::trailers(Status::ok(""))];
    Ok(Body::new(StreamBody::new(futures::stream::iter(frames))))
}
