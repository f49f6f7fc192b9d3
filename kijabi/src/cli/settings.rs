//! Flags of `kijabi settings`.

use clap::{Arg, Args, Subcommand};
use kijabi_lifecycle::machine::table;

use super::DataDir;
use super::machine::{Init, Output};

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Settings {
    #[command(flatten)]
    pub(crate) data: DataDir,
    /// Output format.
    #[arg(long, short, value_enum, default_value = "text")]
    pub(crate) output: Output,
    #[command(subcommand)]
    pub(crate) action: Option<Action>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// Change settings of the cluster, one machine at a time, or of this machine; pods keep running.
    #[command(mut_args(for_set), arg_required_else_help = true)]
    Set(Box<Init>),
    /// Return settings to their defaults in the same way.
    Unset {
        #[command(flatten)]
        data: DataDir,
        /// As `kijabi settings` names them, such as apiserver-arg:audit-log-path.
        #[arg(required = true)]
        names: Vec<String>,
        /// Print the difference, but change nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// Print the table of settings as JSON, for the manual and the tests.
    #[command(hide = true)]
    Table,
}

impl Settings {
    pub(crate) fn data(&self) -> Option<&DataDir> {
        match &self.action {
            None => Some(&self.data),
            Some(Action::Set(args)) => Some(&args.machine.data),
            Some(Action::Unset { data, .. }) => Some(data),
            Some(Action::Table) => None,
        }
    }
}

/// The flags of `set` that are no settings.
pub(crate) const OF_COMMAND: [&str; 3] = ["data-dir", "dry-run", "log"];

/// `set` has the parser of `init`, and shows the flags whose settings can change.
fn for_set(flag: Arg) -> Arg {
    let name = flag.get_long().unwrap_or_default();
    let is_shown =
        OF_COMMAND.contains(&name) || table::find(name).is_ok_and(|it| it.fixed.is_none());
    flag.hide(!is_shown)
}
