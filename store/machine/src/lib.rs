//! The store's deterministic state machine: MVCC, transactions, compaction, leases and auth. It
//! uses no files, sockets, clocks or Raft.
//!
//! It reads the backend through [`state::StateReader`] but never writes it. Changes are returned as
//! a [`state::StateBatch`], which the caller writes atomically with the applied index (APPLY-1).

mod access;
mod apply;
mod auth;
mod auth_error;
mod cluster;
mod digest;
mod error;
mod etcd_error;
pub mod exchange;
mod id;
mod lease;
mod machine;
mod members;
mod meta;
mod mvcc;
mod outcome;
mod quota;
pub mod standby;
pub mod state;
mod sync;
mod txn;
mod version;

pub use access::{Access, Exclusive};
pub use auth::{Auth, Caller, PasswordHash};
pub use auth_error::AuthError;
pub use error::Error;
pub use id::LeaseId;
pub use machine::{Machine, Settings};
pub use mvcc::KeySize;
pub use mvcc::{
    History, HistoryLimit, KeyRange, PreviousPlan, RangePlan, Row, is_record_head, read_history,
    read_in_parts, record_bytes_of_head, record_head, record_of_head,
};
pub use outcome::{Applied, AuthEvent, CompactStep, CompactionBegun, Outcome, RevisionEvents};
pub use quota::quota_cost;
pub use txn::{TxnPlan, is_read_only, needs_read_barrier};
pub use version::Version;
