//! Access to the store through the etcd v3 API: keys, compare-and-swap writes, paged reads,
//! watches, leases and compaction.
//!
//! A write whose response was lost may have been applied, so it is never resent.

mod author;
mod client;
mod compactor;
mod encoded;
mod encryption;
mod error;
mod key;
mod kubernetes_form;
mod lease;
mod level;
mod members;
mod pages;
mod record;
mod sealing;
#[cfg(test)]
mod tests;
mod watch;

pub(crate) use author::{AUTHOR_KEY, on_behalf, own_status_update};
pub(crate) use client::{Cas, Client, Page};
pub(crate) use compactor::{FIRST, is_new};
pub(crate) use compactor::{history, run_compactor};
pub(crate) use encoded::{EncodedObject, ManagedFields};
pub use encryption::Encryption;
pub(crate) use encryption::cipher::{Cipher, CipherKind};
pub(crate) use encryption::split_key;
pub(crate) use error::StoreError;
pub(crate) use key::{Key, KeyRange};
pub(crate) use kubernetes_form::encode_as_kubernetes;
pub(crate) use lease::LeasePool;
pub use members::StoreOverride;
pub(crate) use pages::Pages;
pub(crate) use record::parse;
pub(crate) use record::{Record, decode, encode};
pub(crate) use watch::{Feed, FeedItem, KeyEvent};

/// A revision of the store; an object's resourceVersion is the revision of its last write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Revision(pub(crate) i64);

impl std::fmt::Display for Revision {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}
