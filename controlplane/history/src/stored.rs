//! The values in the database, as protobuf messages. Tags are never reused.

use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, message,
};
use prost::{Enumeration, Message};

use crate::Error;

/// The format of the database and of its dumps. Format 1 is the same without tails.
pub(crate) const FORMAT: u32 = 2;

/// Who asked for a change, and when.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Author {
    /// When, by the clock of the API server that was asked.
    #[prost(uint64, tag = "1")]
    pub time: u64,
    /// The user's name.
    #[prost(string, tag = "2")]
    pub user: String,
    /// The client program.
    #[prost(string, tag = "3")]
    pub client: String,
    /// The request's verb.
    #[prost(string, tag = "4")]
    pub verb: String,
    /// The request's subresource.
    #[prost(string, tag = "5")]
    pub subresource: String,
}

/// What a change did to its object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum Operation {
    /// It had another state before.
    Updated = 0,
    /// It did not exist before.
    Created = 1,
    /// It was removed.
    Deleted = 2,
    /// Its past was erased.
    Erased = 3,
}

/// A span of time in which changes were not recorded.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Gap {
    /// Everything up to here is known.
    #[prost(uint64, tag = "1")]
    pub from: u64,
    /// Everything from here on is known.
    #[prost(uint64, tag = "2")]
    pub to: u64,
}

/// How far the history reaches. A database without this has not been filled yet.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Extent {
    #[prost(uint32, tag = "1")]
    pub(crate) format: u32,
    #[prost(uint64, tag = "2")]
    pub(crate) begins: u64,
    /// Every change of the store up to this revision is recorded, or lies in a gap.
    #[prost(int64, tag = "3")]
    pub(crate) revision: i64,
    /// When that revision was reached.
    #[prost(uint64, tag = "4")]
    pub(crate) time: u64,
    #[prost(message, repeated, tag = "5")]
    pub(crate) gaps: Vec<Gap>,
    /// The last plausible reading of the clock, plus the running time since; 0 in older databases.
    #[prost(uint64, tag = "6")]
    pub(crate) trusted: u64,
    /// The running time for which the clock has disagreed with that.
    #[prost(uint64, tag = "7")]
    pub(crate) doubted: u64,
}

/// A namespace's share of the history.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Usage {
    #[prost(uint64, tag = "1")]
    pub(crate) bytes: u64,
    /// The time of the latest record that was dropped.
    #[prost(uint64, tag = "2")]
    pub(crate) begins: u64,
    /// The time of its latest record. No later one is earlier, whatever the clocks say.
    #[prost(uint64, tag = "3")]
    pub(crate) latest: u64,
}

/// The full state of an existing object, or its tail, which uses the same message.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Head {
    #[prost(uint64, tag = "1")]
    pub(crate) time: u64,
    #[prost(int64, tag = "2")]
    pub(crate) revision: i64,
    /// Records that depend on this state.
    #[prost(uint32, tag = "3")]
    pub(crate) chain: u32,
    /// Bytes of its burst that the object has used, as of `time`.
    #[prost(uint64, tag = "4")]
    pub(crate) spent: u64,
    /// Sealed; empty if the content is not kept. In a tail, the difference from the head.
    #[prost(bytes = "vec", tag = "5")]
    pub(crate) object: Vec<u8>,
}

impl Head {
    const OBJECT_TAG: u32 = 5;

    /// Decodes one with its object in `buffer`. `decode` would copy that twice.
    pub(crate) fn read(mut bytes: &[u8], buffer: Vec<u8>) -> Result<Self, Error> {
        let mut head = Self { object: buffer, ..Self::default() };
        head.object.clear();
        while !bytes.is_empty() {
            match decode_key(&mut bytes)? {
                (Self::OBJECT_TAG, WireType::LengthDelimited) => {
                    let length = decode_varint(&mut bytes)? as usize;
                    let object = bytes.split_off(..length);
                    let object = object.ok_or_else(|| Error::Damaged("a state is cut off".into()));
                    object?.clone_into(&mut head.object);
                }
                (tag, sort) => head.merge_field(tag, sort, &mut bytes, DecodeContext::default())?,
            }
        }
        Ok(head)
    }

    pub(crate) fn without_object(&self) -> Self {
        Self { object: Vec::new(), ..*self }
    }

    /// Encodes this with another `object`, which is copied only once.
    pub(crate) fn encode_with(&self, object: &[u8], bytes: &mut Vec<u8>) {
        self.without_object().encode_raw(bytes);
        if !object.is_empty() {
            encode_key(Self::OBJECT_TAG, WireType::LengthDelimited, bytes);
            encode_varint(object.len() as u64, bytes);
            bytes.extend_from_slice(object);
        }
    }
}

/// A record's entry in the time index.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Indexed {
    /// What it counts against the budget.
    #[prost(uint64, tag = "1")]
    pub(crate) bytes: u64,
    /// Whether the object's head was left at the state before this change.
    #[prost(bool, tag = "2")]
    pub(crate) begins_tail: bool,
}

/// One change.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Record {
    #[prost(enumeration = "Operation", tag = "1")]
    pub(crate) operation: i32,
    /// Without its time, which is in the key.
    #[prost(message, optional, tag = "2")]
    pub(crate) author: Option<Author>,
    /// If not 0, this stands for all changes since then.
    #[prost(uint64, tag = "3")]
    pub(crate) missing_since: u64,
    #[prost(int64, tag = "4")]
    pub(crate) revision_before: i64,
    /// The state before, as a sealed difference; empty if it is not kept.
    #[prost(bytes = "vec", tag = "5")]
    pub(crate) before: Vec<u8>,
    /// Whether that difference is from the state after, rather than from nothing.
    #[prost(bool, tag = "6")]
    pub(crate) is_relative: bool,
}

impl Record {
    /// Encodes this, which has no author, with one.
    pub(crate) fn encode_with(&self, author: Option<&Author>, bytes: &mut Vec<u8>) {
        self.encode_raw(bytes);
        match author {
            Some(author) if author.time == 0 => message::encode(2, author, bytes),
            Some(author) => message::encode(2, &Author { time: 0, ..author.clone() }, bytes),
            None => {}
        }
    }
}
