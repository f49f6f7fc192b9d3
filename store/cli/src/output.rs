//! Standard output of commands. A closed pipe is not an error.

use std::io::Write as _;
use std::process::ExitCode;

/// Prints a line, ignoring write errors: the work has already been done.
pub fn say(line: std::fmt::Arguments<'_>) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Prints a command's whole output, such as its help.
pub fn print(text: &str) -> ExitCode {
    say(format_args!("{}", text.trim_end()));
    ExitCode::SUCCESS
}
