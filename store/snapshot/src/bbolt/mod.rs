//! A reader and a bulk writer for bbolt, the file format of etcd's backend and snapshots.
//!
//! Only the two meta pages have checksums, so a file that opens may still be corrupt. The reader
//! validates each page and the key order, which also detects cycles. Existing bbolt crates mmap the
//! file and trust its pages.

mod page;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

use std::io;

pub use reader::{Bucket, Reader, VisitPair};
pub use writer::{Encoder, Writer};

/// Why a bbolt file cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum BboltError {
    /// An I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// Neither meta page is valid.
    #[error("not a bbolt database: {0}")]
    NotBbolt(&'static str),
    /// A page violates the format.
    #[error("page {page} is corrupt: {what}")]
    Corrupt {
        /// The page id.
        page: u64,
        /// What is wrong with it.
        what: &'static str,
    },
    /// The input cannot be represented in the format.
    #[error("cannot be written: {0}")]
    Unwritable(&'static str),
}
