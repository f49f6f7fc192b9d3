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

/// Formats bytes in decimal units, with one decimal place below ten.
pub(crate) fn size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "kB", "MB", "GB", "TB", "PB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let (mut value, mut unit) = (bytes as f64, 0);
    while value >= 1000.0 && unit + 1 < UNITS.len() {
        value /= 1000.0;
        unit += 1;
    }
    let value = (value * 10.0 + 0.5).floor() / 10.0;
    let digits = usize::from(value < 10.0);
    format!("{value:.digits$} {}", UNITS[unit])
}

/// An error's text, in which a member's refusal is only its own words, as in etcdctl.
pub(crate) fn plain(error: &anyhow::Error) -> String {
    let text = |cause: &(dyn std::error::Error + 'static)| {
        cause.downcast_ref().map_or_else(|| cause.to_string(), kijabi_store_client::Error::reason)
    };
    error.chain().map(text).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_etcdutls() {
        for (bytes, expected) in
            [(0, "0 B"), (20_480, "20 kB"), (1_253_376, "1.3 MB"), (999, "999 B"), (9_960, "10 kB")]
        {
            assert_eq!(size(bytes), expected);
        }
    }
}
