//! The MVCC store: key index, reads, writes, compaction and event history. A *row* is one change of
//! one key, identified by main and sub revision; its *record* is the encoded `mvccpb.KeyValue`.
//!
//! The index is updated at once, but rows reach the backend only when the caller writes the batch.
//! Until then they are read from the overlay.

mod cache;
mod compact;
mod fetch;
mod head;
mod history;
mod index;
mod key_index;
mod key_range;
mod load;
mod parts;
mod range;
mod restore;
mod row;
mod sizes;
mod sorted;
mod store;
mod tree;
mod write;

pub use head::{is_record_head, record_bytes_of_head, record_head, record_of_head};
pub use history::{History, HistoryLimit, PreviousPlan, read_history};
pub use key_range::KeyRange;
pub use parts::read_in_parts;
pub use range::RangePlan;
pub use row::Row;
pub use sizes::KeySize;
pub(crate) use store::Mvcc;
pub(crate) use write::{STEPS_PER_PAUSE, Target, WriteTxn};
