//! Every bound of these commands.

use std::time::Duration;

/// How long one request to the API may take.
pub(crate) const REQUEST_TIME: Duration = Duration::from_secs(60);
/// Changes asked for at once.
pub(crate) const CHANGES_PAGE: usize = 200;
/// Changes that one search reads before it gives up.
pub(crate) const CHANGES_READ: usize = 20_000;
/// After this time a difference is no longer made as small as it could be.
pub(crate) const DIFF_TIME: Duration = Duration::from_secs(1);
/// Writes of one object by `undo`, while its status keeps changing.
pub(crate) const WRITE_ATTEMPTS: usize = 10;
/// How often `undo` looks whether a restored definition is served, and the pause between.
pub(crate) const DEFINITION_POLLS: (usize, Duration) = (150, Duration::from_millis(200));
/// Owners above a pod or claim that are followed.
pub(crate) const OWNERS: usize = 4;
/// Pods in different states that `why` explains for one workload.
pub(crate) const PODS_EXPLAINED: usize = 3;
/// Lines of detail under one reason in the terminal and the console.
pub(crate) const DETAILS: usize = 12;

/// Open connections of the console.
pub(crate) const CONNECTIONS: usize = 128;
/// How long a connection of the console may take to send a request's head.
pub(crate) const HEAD_TIME: Duration = Duration::from_secs(10);
/// Lists that the console follows or remembers.
pub(crate) const LISTS: usize = 32;
/// Rows of a table on one page.
pub(crate) const ROWS: usize = 100;
/// Pods drawn beside a workload.
pub(crate) const POD_CELLS: usize = 40;
/// Changes on one page.
pub(crate) const CHANGES_SHOWN: usize = 30;
/// Changes that the console reads to find those of one page.
pub(crate) const CHANGES_READ_FOR_PAGE: usize = 2_000;
/// Lines of one difference or manifest on a page.
pub(crate) const LINES_SHOWN: usize = 2_000;
/// The end of a log that the console shows: lines, and bytes.
pub(crate) const LOG_TAIL: (usize, usize) = (500, 1 << 20);
