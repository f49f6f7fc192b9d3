//! Limits and timeouts of the inspection commands.

use std::time::Duration;

/// How long one request to the API may take.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The page size for history requests.
pub(crate) const CHANGES_PAGE: usize = 200;
/// Changes that one search reads before it gives up.
pub(crate) const CHANGES_READ: usize = 20_000;
/// After this time the diff algorithm stops looking for a minimal diff.
pub(crate) const DIFF_TIMEOUT: Duration = Duration::from_secs(1);
/// How often `undo` retries a write that conflicts with status updates.
pub(crate) const WRITE_ATTEMPTS: usize = 10;
/// How long `undo` retries a rejected write, and the minimum for a transient failure.
pub(crate) const RETRY_TIME: (Duration, Duration) =
    (Duration::from_secs(2), Duration::from_secs(10));
/// The minimum and maximum backoff between rounds of `undo`.
pub(crate) const RETRY_PAUSE: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(4));
/// How long `undo` waits for a deletion; the default grace period of pods is 30 s.
pub(crate) const DELETION_TIMEOUT: Duration = Duration::from_secs(90);
/// How far back `undo --yes` searches from an action that left nothing to undo.
pub(crate) const INCIDENT_MILLIS: i64 = 3_600_000;
/// How long `undo` waits for the garbage collector or the trash before planning, and the poll interval.
pub(crate) const SETTLING: (Duration, Duration) =
    (Duration::from_secs(10), Duration::from_millis(500));
/// How often `undo` polls for the end of an action, and how long the action must have been idle.
pub(crate) const ACTION_POLLS: (usize, Duration) = (30, Duration::from_secs(1));
/// Retries while the history is catching up; each request waits up to 10 s.
pub(crate) const HISTORY_RETRIES: usize = 5;
/// How long an operator has to adopt restored claims.
pub(crate) const ADOPTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Rounds of reads for one plan; each follows references one level further.
pub(crate) const GATHERING_PASSES: usize = 200;
/// The poll interval for restored workloads.
pub(crate) const OUTCOME_PAUSE: Duration = Duration::from_millis(500);
/// Plans of one `undo`: it plans again after a deletion has ended or the cluster has changed.
pub(crate) const PLANS: usize = 64;
/// For more namespaces than this, `undo` reads the whole cluster at once.
pub(crate) const NAMESPACES_READ_SINGLY: usize = 16;
/// The maximum length of a string to erase.
pub(crate) const TEXT_BYTES: u64 = 32 << 10;
/// How many levels of owner references are followed from a pod or claim.
pub(crate) const OWNERS: usize = 4;
/// Pods in different states that `why` explains for one workload.
pub(crate) const PODS_EXPLAINED: usize = 3;
/// Lines of detail under one reason in the terminal and the console.
pub(crate) const DETAILS: usize = 12;
/// Seconds that a startup or shutdown may take before `why` lists it as a fault.
pub(crate) const SETTLING_SECONDS: i64 = 60;
/// Seconds that a crashed container must run to count as stable: normally, and after an undo.
pub(crate) const STABLE_SECONDS: [(i64, i64); 2] = [(SETTLING_SECONDS, i64::MAX), (5, 20)];
/// Objects that `why` examines, or lists that it reads, at once.
pub(crate) const CONCURRENCY: usize = 16;
/// Standalone pods that a survey explains; each takes a request.
pub(crate) const STANDALONE_PODS: usize = 50;
/// Causes in a survey for which the history is searched.
pub(crate) const CAUSES_TRACED: usize = 10;
/// Timeouts of the search for the last healthy time: for one object, and for a whole survey.
pub(crate) const BISECT_TIMEOUT: (Duration, Duration) =
    (Duration::from_secs(30), Duration::from_secs(1));
/// Timeouts for reading a log: for one object, and in a survey.
pub(crate) const LOG_TIMEOUT: (Duration, Duration) =
    (Duration::from_secs(10), Duration::from_secs(1));
/// The log tail that `why` examines, in lines and bytes.
pub(crate) const LOG_EXAMINED: (usize, usize) = (200, 1 << 20);
/// How often a rule may ask for more to be read.
pub(crate) const READ_ROUNDS: usize = 32;
/// Workloads in a survey whose logs, configuration and usage are read.
pub(crate) const WORKLOADS_SAMPLED: usize = 50;
/// Frequently written objects in a survey whose changes are compared.
pub(crate) const BUSY_OBJECTS: usize = 20;
/// Dependencies of an object whose changes `why` reads.
pub(crate) const DEPENDENCIES: usize = 32;

/// Open connections of the console.
pub(crate) const CONNECTIONS: usize = 128;
/// The console's timeout for reading request headers.
pub(crate) const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the console waits for a page's first answer. A history that catches up may take 10 s.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the console reuses a survey at most.
pub(crate) const SURVEY_AGE: Duration = Duration::from_secs(10);
/// Lists that the console watches or caches.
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
/// The log tail that the console shows, in lines and bytes.
pub(crate) const LOG_TAIL: (usize, usize) = (500, 1 << 20);
/// The log tail that the console searches.
pub(crate) const LOG_SEARCHED: (usize, usize) = (50_000, 16 << 20);
/// Lanes of the timeline.
pub(crate) const LANES: usize = 40;
/// Objects of one kind that the console lists.
pub(crate) const OBJECTS_LISTED: usize = 5_000;
