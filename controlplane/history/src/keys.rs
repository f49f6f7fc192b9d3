//! The keys in the database. Numbers are big-endian, so keys sort by time.
//!
//! ```text
//! e                                                    Extent
//! n namespace                                          Usage
//! o resource 0 namespace 0 name 0 time revision        Record
//! o resource 0 namespace 0 name 0 ff                   Head
//! o resource 0 namespace 0 name 0 ff 01                Head: the tail
//! t namespace 0 time revision resource 0 name          Indexed: the index by time
//! ```

use smallvec::SmallVec;

use crate::Error;

pub(crate) const EXTENT: &[u8] = b"e";
pub(crate) const USAGES: &[u8] = b"n";
pub(crate) const OBJECTS: &[u8] = b"o";
const INDEX: &[u8] = b"t";
const POSITION_BYTES: usize = 16;

/// A key of an object. Each change needs several, and few are too long for the stack.
pub(crate) type Key = SmallVec<u8, 128>;

/// Identifies an object. No part contains a zero byte.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectId {
    /// The resource's prefix in the store.
    pub resource: String,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

impl ObjectId {
    /// The common prefix of this object's keys.
    pub(crate) fn prefix(&self) -> Key {
        self.key(b"")
    }

    fn key(&self, rest: &[u8]) -> Key {
        let [resource, namespace, name] =
            [&self.resource, &self.namespace, &self.name].map(String::as_bytes);
        joined(&[OBJECTS, resource, b"\0", namespace, b"\0", name, b"\0", rest])
    }

    pub(crate) fn head(&self) -> Key {
        self.key(b"\xff")
    }

    pub(crate) fn tail(&self) -> Key {
        self.key(b"\xff\x01")
    }

    /// The first key after all of this object's.
    pub(crate) fn end(&self) -> Key {
        self.key(b"\xff\xff")
    }

    pub(crate) fn record(&self, at: Position) -> Key {
        self.key(&at.bytes())
    }

    pub(crate) fn index(&self, at: Position) -> Key {
        let (resource, name) = (self.resource.as_bytes(), self.name.as_bytes());
        joined(&[INDEX, self.namespace.as_bytes(), b"\0", &at.bytes(), resource, b"\0", name])
    }

    /// The object of a record's or a head's key, and the record's position.
    pub(crate) fn from_key(key: &[u8]) -> Result<(Self, Option<Position>), Error> {
        let mut parts = key[1..].splitn(4, |byte| *byte == 0);
        let mut next = || text(parts.next());
        let id = Self { resource: next()?, namespace: next()?, name: next()? };
        Ok((id, parts.next().and_then(Position::from_bytes)))
    }

    /// The object and position of what follows the namespace in a key of the index.
    pub(crate) fn from_index(namespace: &str, rest: &[u8]) -> Result<(Self, Position), Error> {
        let (position, rest) = rest.split_at_checked(POSITION_BYTES).ok_or_else(bad_key)?;
        let mut parts = rest.splitn(2, |byte| *byte == 0);
        let (resource, name) = (text(parts.next())?, text(parts.next())?);
        let id = Self { resource, namespace: namespace.into(), name };
        Ok((id, Position::from_bytes(position).ok_or_else(bad_key)?))
    }
}

/// A change's position in the history's order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Milliseconds since 1970.
    pub time: u64,
    /// The revision of the store.
    pub revision: i64,
}

impl Position {
    pub(crate) fn bytes(self) -> [u8; POSITION_BYTES] {
        ((u128::from(self.time) << 64) | u128::from(self.revision as u64)).to_be_bytes()
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let both = u128::from_be_bytes(bytes.try_into().ok()?);
        Some(Self { time: (both >> 64) as u64, revision: both as i64 })
    }
}

#[inline]
fn joined(parts: &[&[u8]]) -> Key {
    let mut key = Key::new();
    key.resize(parts.iter().map(|part| part.len()).sum(), 0);
    let mut rest = &mut key[..];
    for part in parts {
        let (room, after) = rest.split_at_mut(part.len());
        room.copy_from_slice(part);
        rest = after;
    }
    key
}

/// True of the keys of heads and tails, and of few others.
pub(crate) fn is_latest(key: &[u8]) -> bool {
    matches!(key, [.., 0, 0xff] | [.., 0, 0xff, 1])
}

/// The key prefix of the objects whose id begins with `parts`.
pub(crate) fn objects(parts: &[&str]) -> Vec<u8> {
    let mut key = Vec::with_capacity(parts.iter().map(|part| part.len() + 1).sum::<usize>() + 1);
    key.extend_from_slice(OBJECTS);
    for part in parts {
        key.extend_from_slice(part.as_bytes());
        key.push(0);
    }
    key
}

/// The prefix of a namespace's index keys.
pub(crate) fn index(namespace: &str) -> Vec<u8> {
    [INDEX, namespace.as_bytes(), b"\0"].concat()
}

pub(crate) fn usage(namespace: &str) -> Vec<u8> {
    [USAGES, namespace.as_bytes()].concat()
}

pub(crate) fn text(part: Option<&[u8]>) -> Result<String, Error> {
    part.and_then(|part| String::from_utf8(part.to_vec()).ok()).ok_or_else(bad_key)
}

fn bad_key() -> Error {
    Error::Damaged("a key cannot be read".into())
}
