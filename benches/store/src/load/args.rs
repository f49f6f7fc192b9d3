//! The flags of the single loads. Shared flags may come before or after the load's name.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgMatches, Args, FromArgMatches, Subcommand, ValueEnum};
use kijabi_store_client::{StoreFlags, duration};

/// Make load on an etcd endpoint and measure it.
#[derive(Args, Clone, Debug)]
pub struct Bench {
    #[command(flatten)]
    /// What all loads share.
    pub common: Common,
    /// The load.
    #[command(subcommand)]
    pub workload: Workload,
}

impl Bench {
    /// From the words after `kijabi bench`.
    pub(crate) fn parse(words: impl IntoIterator<Item: AsRef<str>>) -> Result<Self, clap::Error> {
        let command = Self::augment_args(clap::Command::new("bench").no_binary_name(true));
        let words = words.into_iter().map(|it| it.as_ref().to_owned());
        Self::from_arg_matches(&command.try_get_matches_from(words)?)
    }
}

/// What all loads share.
#[derive(Args, Clone, Debug)]
pub struct Common {
    /// Endpoints, separated by commas; connections are spread over them.
    #[arg(long, global = true, value_delimiter = ',', default_value = "http://127.0.0.1:2379")]
    pub endpoints: Vec<String>,
    /// Connections.
    #[arg(long, global = true, default_value_t = 100)]
    pub conns: usize,
    /// Clients that send at the same time; they share the connections.
    #[arg(long, global = true, default_value_t = 100)]
    pub clients: usize,
    /// Bytes of a key, after the run's prefix.
    #[arg(long, global = true, default_value_t = 8)]
    pub(crate) key_size: usize,
    /// Bytes of a value.
    #[arg(long, global = true, default_value_t = 256)]
    pub(crate) val_size: usize,
    /// Number of different keys.
    #[arg(long, global = true, default_value_t = 10_000)]
    pub keys: u64,
    /// How long to measure, such as 10s or 2m.
    #[arg(long, global = true, default_value = "10s", value_parser = duration)]
    pub duration: Duration,
    /// How long to run before that without measuring.
    #[arg(long, global = true, default_value = "2s", value_parser = duration)]
    pub warm_up: Duration,
    /// Operations a second (open loop); latency counts from the scheduled start. By default each client
    /// waits for its last response (closed loop).
    #[arg(long, global = true)]
    pub rate: Option<f64>,
    /// Seed of keys, values and choices.
    #[arg(long, global = true, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Threads of this program; half of the cores if not given. They are taken from a server on
    /// the same machine.
    #[arg(long, global = true)]
    pub threads: Option<usize>,
    /// Compact, defragment and take a snapshot in turn during the measurement.
    #[arg(long, global = true)]
    pub maintenance: bool,
    /// Certificate authority of https endpoints.
    #[arg(long, global = true)]
    pub cacert: Option<PathBuf>,
    /// Certificate of this client.
    #[arg(long, global = true, requires = "key")]
    pub cert: Option<PathBuf>,
    /// Key of that certificate.
    #[arg(long, global = true, requires = "cert")]
    pub key: Option<PathBuf>,
    /// Server processes on this machine to account for; found by their ports if not given.
    #[arg(long, global = true, value_delimiter = ',')]
    pub server_pid: Vec<u32>,
    /// Print the report as JSON.
    #[arg(long, global = true)]
    pub json: bool,
    /// Show no progress.
    #[arg(long, global = true)]
    pub quiet: bool,
}

impl Common {
    /// Threads that make the load.
    pub(super) fn threads(&self) -> usize {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        self.threads.unwrap_or(cores / 2).max(1)
    }
}

/// The options of all loads, with etcdctl's flags replacing their equivalents in [`Common`].
/// `Common` reads no environment variables, so those do not affect the stores that a run starts.
#[derive(Clone, Debug)]
pub struct Shared {
    /// What all loads share.
    pub common: Common,
    /// How the store is reached.
    pub store: StoreFlags,
}

impl Args for Shared {
    fn augment_args(command: clap::Command) -> clap::Command {
        let mut command = Common::augment_args(command);
        for flag in StoreFlags::augment_args(clap::Command::new("bench")).get_arguments() {
            let flag = flag.clone().help_heading("Options of the store to measure");
            let id = flag.get_id().clone();
            let is_known = command.get_arguments().any(|known| *known.get_id() == id);
            command = if is_known { command.mut_arg(id, |_| flag) } else { command.arg(flag) };
        }
        command
            .mut_arg("endpoints", |it| {
                it.default_value("http://127.0.0.1:2379")
                    .help("Endpoints, separated by commas; connections are spread over them")
            })
            .mut_arg("command_timeout", |it| {
                it.help("Time for a request that is not measured, such as the login")
            })
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Shared {
    fn from_arg_matches(given: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self {
            common: Common::from_arg_matches(given)?,
            store: StoreFlags::from_arg_matches(given)?,
        })
    }

    fn update_from_arg_matches(&mut self, given: &ArgMatches) -> Result<(), clap::Error> {
        self.common.update_from_arg_matches(given)?;
        self.store.update_from_arg_matches(given)
    }
}

/// The loads.
#[derive(Clone, Debug, Subcommand)]
pub enum Workload {
    /// Put random keys.
    Put,
    /// Read: one key, a page, the list in pages, all of the key space, or only its count.
    Range(RangeArgs),
    /// Compare-and-put as Kubernetes updates an object; each client has keys of its own.
    Txn,
    /// Reads and puts mixed.
    Mixed(MixedArgs),
    /// Put while watchers get each event.
    WatchFanout(WatchArgs),
    /// Measure the delay from a put to its watch event, at a low rate.
    WatchLatency(WatchArgs),
    /// Measure the memory of idle watches.
    WatchIdle(WatchArgs),
    /// Put while watchers catch up with a long history.
    WatchBehind(BehindArgs),
    /// Grant leases.
    LeaseGrant,
    /// Renew leases, one stream a client.
    LeaseKeepAlive,
    /// Imitate API servers: 90 % updates, 9 % reads and 1 % pages of 500, on watched objects of 4 to 20
    /// KB.
    Kubernetes(KubernetesArgs),
}

impl Workload {
    /// Its name on the command line.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Range(_) => "range",
            Self::Txn => "txn",
            Self::Mixed(_) => "mixed",
            Self::WatchFanout(_) => "watch-fanout",
            Self::WatchLatency(_) => "watch-latency",
            Self::WatchIdle(_) => "watch-idle",
            Self::WatchBehind(_) => "watch-behind",
            Self::LeaseGrant => "lease-grant",
            Self::LeaseKeepAlive => "lease-keep-alive",
            Self::Kubernetes(_) => "kubernetes",
        }
    }
}

/// What is read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum ReadKind {
    /// One random key.
    #[default]
    Key,
    /// `--limit` keys from a random one on.
    Page,
    /// All keys in pages of `--limit`, one after the other; an operation is a page.
    Pages,
    /// All keys at once.
    All,
    /// All keys, as a stream (etcd 3.7's RangeStream).
    Stream,
    /// The number of all keys.
    Count,
}

/// How to read.
#[derive(Args, Clone, Debug)]
pub struct RangeArgs {
    /// What is read.
    #[arg(long, value_enum, default_value_t)]
    pub read: ReadKind,
    /// Use serializable reads instead of linearizable ones.
    #[arg(long)]
    pub serializable: bool,
    /// Keys of a page.
    #[arg(long, default_value_t = 500)]
    pub limit: i64,
    /// Write nothing, and read the keys 00000000, 00000001 and so on that the store has.
    #[arg(long)]
    pub filled: bool,
}

/// How to mix.
#[derive(Args, Clone, Debug)]
pub struct MixedArgs {
    /// Per cent of reads (one key, linearizable).
    #[arg(long, default_value_t = 50)]
    pub reads: u32,
}

/// How to watch.
#[derive(Args, Clone, Debug)]
pub struct WatchArgs {
    /// Watchers of the whole key space.
    #[arg(long, default_value_t = 100)]
    pub watchers: usize,
    /// Watchers that share a stream.
    #[arg(long, default_value_t = 1)]
    pub(crate) per_stream: usize,
    /// Ask for previous values, as Kubernetes does.
    #[arg(long)]
    pub prev_kv: bool,
}

/// How late watchers are.
#[derive(Args, Clone, Debug)]
pub struct BehindArgs {
    /// Revisions that each watcher is behind.
    #[arg(long, default_value_t = 500_000)]
    pub revisions: u64,
    /// Watchers, each on a stream of its own.
    #[arg(long, default_value_t = 1)]
    pub watchers: usize,
    /// Ask for previous values, as Kubernetes does.
    #[arg(long)]
    pub prev_kv: bool,
}

/// The shape of a cluster.
#[derive(Args, Clone, Debug)]
pub struct KubernetesArgs {
    /// Resources, each with a watch of its own.
    #[arg(long, default_value_t = 10)]
    pub resources: usize,
    /// Smallest object in bytes.
    #[arg(long, default_value_t = 4_096)]
    pub(crate) object_min: usize,
    /// Largest object in bytes.
    #[arg(long, default_value_t = 20_480)]
    pub(crate) object_max: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_a_unit() {
        for (text, ms) in [("500ms", 500), ("10s", 10_000), ("1.5s", 1_500), ("2m", 120_000)] {
            assert_eq!(duration(text).unwrap(), Duration::from_millis(ms));
        }
        for text in ["", "s", "10x", "-1s", "1e400s"] {
            assert!(duration(text).is_err(), "{text:?}");
        }
    }
}
