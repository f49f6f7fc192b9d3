//! Fault schedules: plain data, drawn from a seed or read from YAML.
//!
//! A step names members by role. Roles are the members' numbers at first, and [`Step::FindLeader`]
//! rotates them so that role 0 leads. A fault lasts until another step ends it.

mod draw;

use serde::{Deserialize, Serialize};

/// What happens to a cluster, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Schedule {
    /// How many members there are.
    pub members: usize,
    /// Log entries between two snapshots; `None` leaves the default.
    pub snapshot_count: Option<u64>,
    /// The steps. Every run ends with a [`Step::Settle`] after them.
    pub steps: Vec<Step>,
}

/// One change, or one wait.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Gives role 0 to the leader.
    FindLeader,
    /// Waits so many milliseconds.
    Wait(u64),
    /// Keeps all faults for so many milliseconds, and then until the cluster has shown the progress
    /// and the health that it owes under them.
    Hold(u64),
    /// Ends all faults and starts the members that are down.
    Heal,
    /// Heals, completes changes of members, and waits until every member is healthy.
    Settle,
    /// The member crashes.
    Kill(usize),
    /// Its machine falls silent and loses what was not synced. A real process is only killed.
    CutPower(usize),
    /// After so many syncs the member's next one hangs, so that the crash in the next step strikes
    /// in the middle of some work. Only in the simulation.
    HangInSync(usize, u32),
    /// The member shuts down in order.
    Stop(usize),
    /// The member starts, if it is down.
    Start(usize),
    /// The member is frozen.
    Pause(usize),
    /// Sets the links from the first members to the second.
    OneWay(Vec<usize>, Vec<usize>, Link),
    /// Sets the links between the two groups, in both directions.
    Between(Vec<usize>, Vec<usize>, Link),
    /// Sets how the member's name lookups are answered.
    Names(usize, Names),
    /// The member's name gets another address, and the old one falls silent.
    Move(usize),
    /// Sets the state of the member's disk.
    Disk(usize, Disk),
    /// Waits for the member's next snapshot, in which its disk hangs.
    HangInSnapshot(usize),
    /// The member crashes, and a file is damaged. The number selects the file and the offset.
    Damage(usize, File, Harm, u32),
    /// The member's monotonic clock runs fast by so many percent; slow if negative.
    Clock(usize, i32),
    /// Transfers leadership to the member. Under faults this is a single attempt.
    Lead(usize),
    /// Asks once for the member's removal, without waiting for the answer.
    Remove(usize),
    /// Completes the removal, adds the member again (as a learner if true) and starts it empty.
    Rejoin(usize, bool),
    /// The member's next start is of the current version. With this step, all begin on an older one.
    Upgrade(usize),
    /// Grants a lease of so many seconds, with a key, which nobody renews.
    Lease(i64),
}

/// What one member's traffic to another meets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Link {
    /// No fault.
    #[default]
    Sound,
    /// Nothing arrives, whoever has made the connection.
    Cut,
    /// The sender's connections are refused; those that the other side makes still work.
    Refused,
    /// Delay and loss.
    Slow {
        /// In this direction.
        delay_ms: u64,
        /// The share of packets that must be sent again.
        loss_percent: u32,
    },
}

/// The state of a member's name server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Names {
    /// No fault.
    #[default]
    Sound,
    /// A lookup takes so many milliseconds.
    Slow(u64),
    /// Each name resolves to another member's address.
    Wrong,
    /// No name exists.
    Missing,
}

/// The state of a member's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Disk {
    /// No fault.
    #[default]
    Sound,
    /// A sync takes so many milliseconds.
    Slow(u64),
    /// Syncs do not return.
    Hung,
    /// The making of a snapshot does not return, while syncs do.
    HungInSnapshot,
    /// Writes fail for lack of space.
    Full,
}

/// A kind of file in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum File {
    /// A segment of the Raft log.
    Log,
    /// A table of the state, or its manifest.
    State,
    /// Any file that is not empty.
    Any,
}

/// What is done to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Harm {
    /// One bit is flipped.
    Flip,
    /// It loses its end.
    Cut,
    /// It loses its content.
    Empty,
    /// It is removed.
    Remove,
}

impl Schedule {
    /// Reads YAML, or the JSON that a failed run leaves behind.
    pub fn parse(text: &str) -> Result<Self, String> {
        let value: serde_json::Value =
            serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
        serde_json::from_value(value).map_err(|error| error.to_string())
    }

    /// Whether the members begin on an older version.
    pub fn upgrades(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::Upgrade(_)))
    }
}

impl Step {
    /// Whether it disturbs the cluster.
    pub(crate) fn is_fault(&self) -> bool {
        use Step::{FindLeader, Heal, Hold, Lease, Settle, Start, Wait};
        !matches!(self, FindLeader | Wait(_) | Hold(_) | Heal | Settle | Start(_) | Lease(_))
    }
}
