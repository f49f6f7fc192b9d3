//! The past of a cluster's objects: a local database of changes.
//!
//! Each object has its latest state, and a record for each change that says how to get back to the
//! state before. Old records can so be dropped without touching newer ones. Objects are opaque
//! bytes here, and times are milliseconds since 1970. Every call may block on the disk.

mod append;
mod budget;
mod changes;
mod clock;
mod database;
pub mod delta;
mod dump;
mod expire;
mod keys;
mod known;
mod latest;
pub mod limits;
mod past;
mod pending;
mod stored;
#[cfg(test)]
mod tests;

pub use append::{Batch, Change};
pub use budget::next_to_trim;
pub use changes::{Changes, Found, Query};
pub use database::{History, Settings, Summary};
pub use dump::{IMPORT_FILE, dump_directory, exists, inspect};
pub use keys::{ObjectId, Position};
pub use known::Known;
pub use past::{Past, State};
pub use stored::{Author, Gap, Operation};

/// Encrypts and compares objects, which are opaque to the history.
pub trait Content: Send + Sync {
    /// Encrypts bytes that reveal the object, if it is encrypted at rest.
    fn seal(&self, id: &ObjectId, bytes: Vec<u8>) -> Result<Vec<u8>, Error>;
    /// The reverse; `None` if the key is gone.
    fn open(&self, id: &ObjectId, bytes: Vec<u8>) -> Option<Vec<u8>>;
    /// Whether these stored bytes are not encrypted, and the object's next ones would not be.
    fn is_plain(&self, id: &ObjectId, stored: &[u8]) -> bool;
    /// Whether two different states differ only by a heartbeat.
    fn is_heartbeat(&self, id: &ObjectId, before: &[u8], after: &[u8]) -> bool;
    /// The author of a record that merges the changes of these two, if they are the same program.
    fn common_author(&self, _earlier: &Author, _later: &Author) -> Option<Author> {
        None
    }
}

/// Why the history cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The database failed.
    #[error(transparent)]
    Database(#[from] rocksdb::Error),
    /// A file could not be read or written.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// Stored data is corrupt.
    #[error("the history is damaged: {0}")]
    Damaged(String),
    /// It was written by a newer build.
    #[error("the history has format {0}; this build reads up to {max}", max = stored::FORMAT)]
    TooNew(u32),
    /// An object could not be encrypted.
    #[error("cannot encrypt: {0}")]
    Seal(String),
}

impl From<prost::DecodeError> for Error {
    fn from(error: prost::DecodeError) -> Self {
        Self::Damaged(error.to_string())
    }
}
