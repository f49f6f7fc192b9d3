//! What a command tells its operator. A closed pipe is not an error.

use std::io::{self, BufRead as _, IsTerminal as _, Read as _, Write as _};

const ANSWER_BYTES_MAX: u64 = 64;

/// Prints a line, ignoring write errors: the work has already been done.
pub fn say(line: std::fmt::Arguments<'_>) {
    let _ = writeln!(io::stdout(), "{line}");
}

/// Asks on standard error, and fails unless the answer is yes.
pub fn confirm(question: &str) -> io::Result<()> {
    _ = write!(io::stderr(), "{question} [y/N] ");
    let mut answer = String::new();
    let read = io::stdin().lock().take(ANSWER_BYTES_MAX).read_line(&mut answer);
    read.map_err(|error| io::Error::other(format!("cannot read the answer: {error}")))?;
    if !io::stdin().is_terminal() {
        _ = writeln!(io::stderr());
    }
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ if answer.is_empty() => {
            Err(io::Error::other("nothing was changed: there was no answer; use --yes"))
        }
        _ => Err(io::Error::other("nothing was changed")),
    }
}
