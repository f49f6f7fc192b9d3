//! A line diff of the YAML of two versions of an object.

use std::collections::BTreeMap;
use std::rc::Rc;

use kijabi_common::clock;
use serde_json::Value;
use similar::{Algorithm, DiffTag};

use crate::limits;
use crate::terminal::{Screen, Tone};
use crate::yaml_lines::{self, Line};

const CONTEXT_LINES: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mark {
    /// A hunk header, naming the field at which the changed lines begin.
    Hunk,
    Same,
    Removed,
    Added,
}

impl Mark {
    pub(crate) fn sign(self) -> &'static str {
        match self {
            Self::Hunk => "@ ",
            Self::Same => "  ",
            Self::Removed => "- ",
            Self::Added => "+ ",
        }
    }
}

pub(crate) fn between(before: Option<&Value>, after: Option<&Value>) -> Vec<(Mark, String)> {
    fn texts(lines: &[Line]) -> Vec<&str> {
        lines.iter().map(|line| line.text.as_str()).collect()
    }
    let (old, new) = (yaml_lines::lines(before), yaml_lines::lines(after));
    let deadline = Some((clock::now() + limits::DIFF_TIMEOUT).into_std());
    let steps = similar::capture_diff_slices_deadline(
        Algorithm::Myers,
        &texts(&old),
        &texts(&new),
        deadline,
    );
    let mut rows = Vec::new();
    for group in similar::group_diff_ops(steps, CONTEXT_LINES) {
        let mut marked: Vec<(Mark, &Line)> = Vec::new();
        for (tag, from, to) in group.iter().map(similar::DiffOp::as_tag_tuple) {
            if tag == DiffTag::Equal {
                marked.extend(old[from].iter().map(|line| (Mark::Same, line)));
            } else {
                marked.extend(old.get(from).into_iter().flatten().map(|it| (Mark::Removed, it)));
                marked.extend(new.get(to).into_iter().flatten().map(|it| (Mark::Added, it)));
            }
        }
        let first = marked.iter().find(|(mark, _)| *mark != Mark::Same);
        let first = first.filter(|_| before.is_some() && after.is_some());
        rows.extend(first.map(|(_, line)| (Mark::Hunk, line.field.to_string())));
        rows.extend(marked.iter().map(|(mark, line)| (*mark, line.text.clone())));
    }
    rows
}

/// The fields that differ, each with its two values.
pub(crate) fn values(sides: [&Value; 2]) -> Vec<(Rc<str>, [String; 2])> {
    let mut all = BTreeMap::<_, [Vec<String>; 2]>::new();
    for (side, object) in sides.into_iter().enumerate() {
        for line in yaml_lines::lines(Some(object)) {
            all.entry(line.field).or_default()[side].extend(line.value.filter(|it| it != "{}"));
        }
    }
    let show = |it: Vec<String>| if it.is_empty() { "(none)".into() } else { it.join(" ") };
    all.into_iter().filter(|it| it.1[0] != it.1[1]).map(|it| (it.0, it.1.map(show))).collect()
}

/// One line per changed field: `spec.replicas: 2 → 3`.
pub(crate) fn fields(before: &Value, after: &Value) -> Vec<String> {
    let cut = |it: String| if it.chars().count() > 60 { format!("{it:.60}…") } else { it };
    let all = values([before, after]).into_iter();
    all.map(|(field, [old, new])| format!("{field}: {} → {}", cut(old), cut(new))).collect()
}

pub(crate) fn print(screen: &mut Screen, rows: &[(Mark, String)]) {
    for (mark, text) in rows {
        let tone = match mark {
            Mark::Hunk => Tone::Cyan,
            Mark::Same => Tone::Faint,
            Mark::Removed => Tone::Red,
            Mark::Added => Tone::Green,
        };
        screen.line(tone, format!("  {}{text}", mark.sign()));
    }
}
