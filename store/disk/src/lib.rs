//! The store's on-disk data: the Raft WAL, the RocksDB state and snapshots. No other crate reads or
//! writes these files.
//!
//! RocksDB's own WAL is disabled. A Raft entry may therefore be purged only after
//! [`state::State::flush`] has made its effects durable.

pub mod etcd_wal;
pub mod fault;
pub mod lock;
pub mod reach;
pub mod small;
pub mod snapshot;
pub mod space;
pub mod state;
pub mod vfs;
pub mod wal;
