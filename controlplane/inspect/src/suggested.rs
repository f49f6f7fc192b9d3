//! The commands that messages suggest. They carry the user's connection flags, so that a pasted one
//! reaches the same cluster.

use std::fmt;
use std::sync::OnceLock;

use crate::cli::Connection;
use crate::terminal::quoted;

pub(crate) const KUBECTL: Command = Command("kubectl");
pub(crate) const UNDO: Command = Command("kijabi undo");
pub(crate) const WHY: Command = Command("kijabi why");
pub(crate) const HISTORY: Command = Command("kijabi history");

static CONNECTION_FLAGS: OnceLock<String> = OnceLock::new();

/// The beginning of a suggested command, up to its arguments.
pub(crate) struct Command(&'static str);

impl fmt::Display for Command {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}{}", self.0, CONNECTION_FLAGS.get().map_or("", String::as_str))
    }
}

/// Gives the flags of `connection` to all commands that this process suggests.
pub(crate) fn use_connection(connection: &Connection) {
    let file = connection.kubeconfig.as_ref().map(|it| it.display().to_string());
    let flags = [("kubeconfig", file), ("context", connection.context.clone())].into_iter();
    let given = flags.filter_map(|(flag, value)| Some(format!(" --{flag} {}", quoted(&value?))));
    CONNECTION_FLAGS.get_or_init(|| given.collect());
}
