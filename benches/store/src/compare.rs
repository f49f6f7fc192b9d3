//! The flags of `kijabi bench compare`, which runs the suite's section `sweeps`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use kijabi_store_client::duration;

/// Compare this program's store with an etcd on this machine.
#[derive(Args, Clone, Debug)]
pub struct Compare {
    /// The etcd to compare with.
    #[arg(long, default_value = "etcd")]
    pub etcd: PathBuf,
    /// The program with our store, or the example `member` of `kijabi-server`; this one if not
    /// given.
    #[arg(long)]
    pub kijabi: Option<PathBuf>,
    /// Rounds; each restarts both.
    #[arg(long, default_value_t = 5)]
    pub rounds: usize,
    /// Cluster sizes to measure.
    #[arg(long, value_delimiter = ',', default_value = "1,3,5")]
    pub members: Vec<usize>,
    /// Where the data is.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "tmpfs,disk")]
    pub storage: Vec<Storage>,
    /// How long each load is measured.
    #[arg(long, default_value = "1s", value_parser = duration)]
    pub each: Duration,
    /// Largest number of keys in the memory and recovery measurements.
    #[arg(long, default_value_t = 1_000_000)]
    pub(crate) keys_max: u64,
    /// Size of the store that is read while most of it is on disk, in GiB.
    #[arg(long, default_value_t = 3)]
    pub(crate) store_gib: u64,
    /// Limit on the clients of each load; results with different limits are not comparable.
    #[arg(long, default_value_t = 8_000)]
    pub(crate) clients_max: usize,
    /// Largest number of connections.
    #[arg(long, default_value_t = 1_000)]
    pub(crate) conns_max: usize,
    /// Only loads whose name contains this; may be given more than once.
    #[arg(long)]
    pub only: Vec<String>,
    /// Where the report and its charts are written.
    #[arg(long, default_value = "target/bench")]
    pub out: PathBuf,
}

/// Where the data of a run is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, serde::Serialize)]
pub enum Storage {
    /// In memory: what the program itself costs.
    Tmpfs,
    /// On disk, every commit synced.
    Disk,
}

impl Storage {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Tmpfs => "tmpfs",
            Self::Disk => "disk",
        }
    }
}
