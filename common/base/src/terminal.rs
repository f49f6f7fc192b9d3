//! What a command tells its operator. A closed pipe is not an error.

use std::io::Write as _;

/// Prints a line, ignoring write errors: the work has already been done.
pub fn say(line: std::fmt::Arguments<'_>) {
    let _ = writeln!(std::io::stdout(), "{line}");
}
