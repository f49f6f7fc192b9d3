//! Compile errors, formatted with their source line as in Kubernetes.

use std::fmt::Write as _;

/// The most errors that are reported.
const SHOWN_MAX: usize = 100;
/// The longest source line that is shown, in characters.
const LINE_MAX: usize = 16_384;

/// The errors found so far. Offsets count characters.
#[derive(Debug, Default)]
pub(super) struct Issues {
    found: Vec<(Option<usize>, String)>,
    count: usize,
}

impl Issues {
    pub(super) fn add(&mut self, at: usize, text: impl Into<String>) {
        self.push(Some(at), text.into());
    }

    /// Adds an error without a location.
    pub(super) fn add_general(&mut self, text: impl Into<String>) {
        self.push(None, text.into());
    }

    fn push(&mut self, at: Option<usize>, text: String) {
        self.count += 1;
        if self.found.len() < SHOWN_MAX {
            self.found.push((at, text));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.found.is_empty()
    }

    /// Formats all errors in source order.
    pub(super) fn shown(mut self, source: &[char]) -> String {
        self.found.sort_by_key(|(at, _)| *at);
        let mut lines: Vec<String> = self
            .found
            .iter()
            .map(|(at, text)| match at {
                Some(at) => with_line(source, *at, text),
                None => format!("ERROR: <input>:-1:0: {text}"),
            })
            .collect();
        if self.count > SHOWN_MAX {
            lines.push(format!("{} more errors were truncated", self.count - SHOWN_MAX));
        }
        lines.join("\n")
    }
}

fn with_line(source: &[char], at: usize, text: &str) -> String {
    let before = &source[..at.min(source.len())];
    let start = before.iter().rposition(|ch| *ch == '\n').map_or(0, |end| end + 1);
    let number = before.iter().filter(|ch| **ch == '\n').count() + 1;
    let column = before.len() - start;
    let rest = &source[start..];
    let end = rest.iter().position(|ch| *ch == '\n').unwrap_or(rest.len());
    let line = &rest[..end];
    let mut out = format!("ERROR: <input>:{number}:{}: {text}", column + 1);
    if line.len() > LINE_MAX {
        return out;
    }
    let plain: String = line.iter().map(|one| if *one == '\t' { ' ' } else { *one }).collect();
    let _ = write!(out, "\n | {plain}\n | ");
    // Wide characters get wide markers, so that the caret lines up.
    out.extend(line.iter().take(column).map(|one| if one.is_ascii() { '.' } else { '．' }));
    out.push(if line.get(column).is_none_or(char::is_ascii) { '^' } else { '＾' });
    out
}
