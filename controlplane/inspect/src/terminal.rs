//! Terminal output. Control characters are escaped, because text from the cluster is untrusted.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::io::{self, IsTerminal as _, Write as _};

use anyhow::Context as _;
use clap::ColorChoice;
use serde::Serialize;

use crate::cli::Display;

#[derive(Clone, Copy)]
pub(crate) enum Tone {
    Plain = 0,
    Bold = 1,
    Faint = 2,
    Red = 31,
    Green = 32,
    Yellow = 33,
    Cyan = 36,
}

/// Whether a character moves the cursor, starts an escape sequence, or reorders the text after it.
fn is_active(char: char) -> bool {
    char.is_control() || matches!(char, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes control characters as JSON does, except for those in `kept`.
pub(crate) fn escape_except<'a>(text: &'a str, kept: &[char]) -> Cow<'a, str> {
    let is_escaped = |char: char| is_active(char) && !kept.contains(&char);
    if !text.contains(is_escaped) {
        return text.into();
    }
    let mut shown = String::with_capacity(text.len());
    for char in text.chars() {
        match char {
            _ if !is_escaped(char) => shown.push(char),
            '\n' => shown.push_str("\\n"),
            _ => _ = write!(shown, "\\u{:04x}", u32::from(char)),
        }
    }
    shown.into()
}

/// Escapes all control characters, including newlines.
pub(crate) fn escape(text: &str) -> Cow<'_, str> {
    escape_except(text, &['\t'])
}

/// One word of a command that a user may paste into a shell.
pub(crate) fn quoted(word: &str) -> String {
    let is_plain = |char: char| char.is_ascii_alphanumeric() || "-_./:@".contains(char);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// Text for standard output, collected until [`Screen::flush`].
#[derive(Default)]
pub(crate) struct Screen {
    has_colour: bool,
    text: String,
}

impl Screen {
    pub(crate) fn new(display: &Display) -> Self {
        let is_unwanted = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
            || std::env::var_os("TERM").is_some_and(|value| value == "dumb");
        let has_colour = match display.color {
            ColorChoice::Auto => io::stdout().is_terminal() && !is_unwanted,
            choice => choice == ColorChoice::Always,
        };
        Self { has_colour, text: String::new() }
    }

    pub(crate) fn put(&mut self, tone: Tone, text: impl AsRef<str>) -> &mut Self {
        let text = escape(text.as_ref());
        if self.has_colour && !matches!(tone, Tone::Plain) {
            _ = write!(self.text, "\x1b[{}m{text}\x1b[0m", tone as u8);
        } else {
            self.text.push_str(&text);
        }
        self
    }

    pub(crate) fn end(&mut self) {
        self.text.truncate(self.text.trim_end_matches(' ').len());
        self.text.push('\n');
    }

    pub(crate) fn line(&mut self, tone: Tone, text: impl AsRef<str>) {
        self.put(tone, text).end();
    }

    pub(crate) fn flush(&mut self) -> anyhow::Result<()> {
        print(&std::mem::take(&mut self.text))
    }
}

fn print(text: &str) -> anyhow::Result<()> {
    match io::stdout().write_all(text.as_bytes()) {
        // For example `| head`.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write to standard output"),
    }
}

pub(crate) fn print_line(text: &str) -> anyhow::Result<()> {
    print(&format!("{}\n", escape(text)))
}

pub(crate) fn print_json(value: &impl Serialize) -> anyhow::Result<()> {
    print(&format!("{}\n", escape_except(&serde_json::to_string_pretty(value)?, &['\n'])))
}

/// Prints to stderr, ignoring a closed pipe.
pub(crate) fn remark(text: &str) {
    _ = writeln!(io::stderr(), "{}", escape(text));
}

/// Prompts, and fails unless the answer is yes.
pub(crate) fn confirm(question: &str) -> anyhow::Result<()> {
    Ok(kijabi_common::terminal::confirm(&escape(question))?)
}
