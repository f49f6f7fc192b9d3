//! The structure of an answer whose keys are encoded while it is sent.

use bytes::Bytes;
use http_body::Frame;
use http_body_util::StreamBody;
use kijabi_machine::Error as MachineError;
use kijabi_machine::state::StateView;
use prost::Message;
use prost::encoding::encode_varint;
use tonic::Status;
use tonic::body::Body;

use super::large::{Cursor, Form};
use crate::error::Error;
use crate::framing;

pub(super) enum Layout {
    /// A gRPC message.
    Message(Vec<Layout>),
    /// A nested message, with its tag.
    Field(u8, Vec<Layout>),
    Encoded(Bytes),
    /// The keys of the next range.
    Keys(Form),
}

/// A stretch of the answer's bytes.
pub(super) enum Part {
    Encoded(Bytes),
    Keys(Box<Cursor>),
}

impl Layout {
    pub(super) fn encoded(message: &impl Message) -> Self {
        Self::Encoded(message.encode_to_vec().into())
    }

    /// Appends its parts and returns their length. `next` gives the cursor of each range in turn.
    pub(super) fn flatten(
        &self,
        next: &mut impl FnMut(Form) -> Cursor,
        parts: &mut Vec<Part>,
    ) -> Result<u64, Error> {
        let (tag, inner) = match self {
            Self::Encoded(bytes) => {
                parts.push(Part::Encoded(bytes.clone()));
                return Ok(bytes.len() as u64);
            }
            Self::Keys(form) => {
                let cursor = Box::new(next(*form));
                let length = cursor.fields_bytes();
                parts.push(Part::Keys(cursor));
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

/// How many keys an answer has.
pub(super) fn keys(parts: &[Part]) -> usize {
    parts.iter().map(|part| if let Part::Keys(cursor) = part { cursor.rows() } else { 0 }).sum()
}

/// An answer in one buffer, with the status behind it.
pub(super) fn whole(parts: Vec<Part>, view: &dyn StateView) -> Result<Body, Error> {
    let pieces = parts.into_iter().map(|part| match part {
        Part::Encoded(bytes) => Ok(bytes),
        Part::Keys(mut cursor) => cursor.piece(view, u64::MAX),
    });
    let message = match &pieces.collect::<Result<Vec<_>, _>>()?[..] {
        [only] => only.clone(),
        several => several.concat().into(),
    };
    let frames = [Ok(Frame::data(message)), framing::trailers(Status::ok(""))];
    Ok(Body::new(StreamBody::new(futures::stream::iter(frames))))
}
