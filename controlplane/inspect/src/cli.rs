//! The commands' flags and help. Names follow kubectl's.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, ColorChoice, Parser, Subcommand, ValueEnum};

const TIMES: &str = "A TIME is \"2h ago\", \"90s\", \"yesterday 14:00\", \"14:30\", \
    \"2026-03-01 09:00\", RFC 3339, the output of date(1), or Unix time. Without a zone it is local.";

#[derive(Debug, Parser)]
#[command(name = "kubectl", version, propagate_version = true)]
pub(crate) struct PlugIn {
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The commands that show what a cluster does and did.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show who changed what and when: of an object, a resource, a namespace or the cluster.
    #[command(after_help = TIMES)]
    History(History),
    /// Show each field of an object with its last author.
    Blame(Subject),
    /// Run a command, such as kubectl or k9s, against the cluster as it was; read-only.
    #[command(after_help = TIMES)]
    At(At),
    /// Take back an apply, a Helm upgrade or a deletion, or the last change of one object.
    #[command(after_help = TIMES)]
    Undo(Undo),
    /// Show a pod's life as a timeline; of a workload, Service or claim, that of its newest pod.
    Trace(Subject),
    /// Say what is wrong with an object, a namespace or the cluster, and since whose change.
    Why(Why),
    /// Serve a read-only web console on loopback, with the rights of your kubeconfig.
    Console(Console),
}

#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Connection {
    /// The kubeconfig; by default $KUBECONFIG, ~/.kube/config, or this machine's admin.conf.
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// The kubeconfig's context; by default its current one.
    #[arg(long)]
    pub(crate) context: Option<String>,
    /// The namespace; by default that of the context.
    #[arg(short, long)]
    pub(crate) namespace: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Text,
    Json,
}

#[derive(Args, Debug)]
pub(crate) struct Display {
    /// The form of the output.
    #[arg(short, long, default_value = "text")]
    pub(crate) output: Format,
    /// When to use colours; `auto` means on a terminal, unless NO_COLOR is set.
    #[arg(long, value_name = "WHEN", default_value = "auto")]
    pub(crate) color: ColorChoice,
}

impl Display {
    pub(crate) fn is_json(&self) -> bool {
        self.output == Format::Json
    }
}

/// The arguments of a command about one object.
#[derive(Args, Debug)]
pub struct Subject {
    /// TYPE/NAME or TYPE NAME, as for kubectl.
    #[arg(value_name = "OBJECT", required = true, num_args = 1..=2)]
    pub(crate) words: Vec<String>,
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) display: Display,
}

/// The arguments of `why`.
#[derive(Args, Debug)]
pub struct Why {
    /// TYPE/NAME or TYPE NAME, as for kubectl; by default everything in the namespace.
    #[arg(value_name = "OBJECT", num_args = 0..=2)]
    pub(crate) words: Vec<String>,
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) display: Display,
    /// The whole cluster.
    #[arg(short = 'A', long, conflicts_with = "words")]
    pub(crate) all_namespaces: bool,
}

/// The arguments of `trash`.
#[derive(Args, Debug)]
pub struct Trash {
    /// Only secret/NAME, pvc/NAME or pv/NAME, or all of such a TYPE.
    #[arg(value_name = "OBJECT", num_args = 0..=2)]
    pub(crate) words: Vec<String>,
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// All namespaces.
    #[arg(short = 'A', long)]
    pub(crate) all_namespaces: bool,
    /// Remove the items for good, after asking.
    #[arg(long)]
    pub(crate) empty: bool,
    /// Set how long the cluster keeps new items, such as 24h; 0 turns the trash off and empties it.
    #[arg(long, value_name = "DURATION", value_parser = kijabi_duration::parse)]
    #[arg(conflicts_with_all = ["words", "namespace", "empty"])]
    pub(crate) keep: Option<std::time::Duration>,
    /// Set how much of the store kept Secrets may take, from 4Mi to 256Mi.
    #[arg(long, value_name = "SIZE", conflicts_with_all = ["words", "namespace", "empty", "keep"])]
    pub(crate) budget: Option<String>,
    /// Do not ask.
    #[arg(short, long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) display: Display,
}

/// The arguments of `history`.
#[derive(Args, Debug)]
pub struct History {
    /// TYPE/NAME, TYPE NAME or TYPE, as for kubectl; by default everything in the namespace.
    #[arg(value_name = "OBJECT", num_args = 0..=2)]
    pub(crate) words: Vec<String>,
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// All namespaces, and objects that are in none.
    #[arg(short = 'A', long)]
    pub(crate) all_namespaces: bool,
    /// Only changes from this time on.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    pub(crate) since: Option<String>,
    /// Only changes up to this time.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    pub(crate) until: Option<String>,
    /// How many of the newest changes to show.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub(crate) limit: u16,
    /// Only changes by this user, also under another's name.
    #[arg(long, value_name = "NAME")]
    pub(crate) user: Option<String>,
    /// Leave out the changes of controllers, nodes and autoscalers.
    #[arg(long)]
    pub(crate) no_system: bool,
    /// Only deletions.
    #[arg(long)]
    pub(crate) deleted: bool,
    /// Also changes of status, and Events.
    #[arg(long)]
    pub(crate) all: bool,
    /// One line for each change, without the difference.
    #[arg(long)]
    pub(crate) brief: bool,
    /// Erase the past of the object and its dependents on every API server, after asking.
    #[arg(long, requires = "words", group = "erasure", conflicts_with_all = ["user", "no_system"])]
    #[arg(conflicts_with_all = ["all_namespaces", "since", "until", "limit", "deleted", "all", "brief"])]
    pub(crate) erase: bool,
    /// With --erase, keep the past of the object's dependents and of a namespace's contents.
    #[arg(long, requires = "erasure", conflicts_with = "erase_text")]
    pub(crate) no_dependents: bool,
    /// Erase the past of every object that had this text; `-` reads it from standard input.
    #[arg(long, value_name = "TEXT", group = "erasure", allow_hyphen_values = true)]
    #[arg(conflicts_with_all = ["words", "since", "until", "limit", "user", "no_system", "deleted", "all", "brief"])]
    pub(crate) erase_text: Option<String>,
    /// Do not ask before erasing.
    #[arg(short, long, requires = "erasure")]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) display: Display,
}

/// The arguments of `at`.
#[derive(Args, Debug)]
pub struct At {
    /// The moment to look at.
    #[arg(allow_hyphen_values = true)]
    pub(crate) time: String,
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// Runs with KUBECONFIG set; its exit status is passed on.
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

/// The arguments of `undo`.
#[derive(Args, Debug)]
pub struct Undo {
    /// TYPE/NAME or TYPE NAME. Without it: your last action or, with -n, anybody's in that namespace.
    #[arg(value_name = "OBJECT", num_args = 0..=2)]
    pub(crate) words: Vec<String>,
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) display: Display,
    /// Undo the whole action that last changed the object, or the one with this ID in `history`.
    #[arg(long, value_name = "ID", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    pub(crate) action: Option<String>,
    /// Undo this user's last action.
    #[arg(long, value_name = "NAME")]
    pub(crate) user: Option<String>,
    /// Go on even if a claim's data is gone, so that it gets an empty volume.
    #[arg(long)]
    pub(crate) allow_empty_volumes: bool,
    /// Go on even if a Secret that the restored objects need is gone.
    #[arg(long)]
    pub(crate) allow_missing_secrets: bool,
    /// With --to, also take back what running programs wrote for themselves, such as leader locks.
    #[arg(long, requires = "to")]
    pub(crate) include_state: bool,
    /// How long to wait for restored workloads to be ready before exiting with 3; 0 skips the check.
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = kijabi_duration::parse)]
    pub(crate) wait: std::time::Duration,
    /// Put the object or, without one, the namespace of -n back as it was at this time.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    #[arg(conflicts_with_all = ["action", "user"])]
    pub(crate) to: Option<String>,
    /// Do not ask.
    #[arg(short, long, overrides_with = "yes")]
    pub(crate) yes: bool,
    /// Show what would be written, and write nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// The arguments of `console`.
#[derive(Args, Debug)]
pub struct Console {
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// The port on 127.0.0.1; 0 picks a free one.
    #[arg(long, default_value_t = 0)]
    pub(crate) port: u16,
    /// Only print the address.
    #[arg(long)]
    pub(crate) no_browser: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Option<Command> {
        PlugIn::try_parse_from(format!("kubectl {line}").split(' ')).ok().map(|it| it.command)
    }

    #[test]
    fn only_why_takes_a_namespace_or_the_cluster_as_its_subject() {
        let subject = |line| match parse(line)? {
            Command::Why(it) => Some((it.words.len(), it.all_namespaces)),
            Command::Blame(it) | Command::Trace(it) => Some((it.words.len(), false)),
            _ => None,
        };
        assert_eq!(subject("why"), Some((0, false)));
        assert_eq!(subject("why -A"), Some((0, true)));
        assert_eq!(subject("why pod a"), Some((2, false)));
        assert_eq!(subject("blame pod/a"), Some((1, false)));
        for line in ["why pod/a -A", "blame", "blame -A", "trace pod/a -A"] {
            assert_eq!(subject(line), None, "{line}");
        }
    }

    #[test]
    fn no_dependents_needs_erase() {
        assert!(parse("history cm/a --erase --no-dependents").is_some());
        for rest in ["cm/a", "cm/a --brief", "--erase-text secret"] {
            assert!(parse(&format!("history --no-dependents {rest}")).is_none(), "{rest}");
        }
    }
}
