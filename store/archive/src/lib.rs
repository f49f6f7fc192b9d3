//! An archive of a running etcd or Kijabi: snapshots, and every revision between them.
//! docs/design/archive.md has the format and the safety argument.
//!
//! `write` is the archiver, and `read` verifies, searches and restores. The crate is public only
//! for the workspace's commands, and is no stable interface.

mod format;
mod index;
mod kept;
mod read;
mod snapshot;
mod write;

pub use self::format::time;
pub use self::index::is_own;
pub use self::read::advice::Advice;
pub use self::read::deletions::{Deletion, Deletions, deletions};
pub use self::read::moment::Target;
pub use self::read::restore::{Request, Restored, restore};
pub use self::read::verify::{Moment, Report, Span, verify};
pub use self::write::{Archiver, Attach, Metrics, Options, drop_timeline, probe};
