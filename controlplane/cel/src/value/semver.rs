//! Parsing and precedence of semantic versions.

use std::cmp::Ordering;

/// A semantic version.
#[derive(Clone, Debug)]
pub struct Version {
    pub(crate) numbers: [u64; 3],
    pre: Vec<String>,
}

impl Version {
    /// Reads a semantic version.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut parts = text.splitn(3, '.');
        let (Some(major), Some(minor), Some(patch)) = (parts.next(), parts.next(), parts.next())
        else {
            return Err("No Major.Minor.Patch elements found".into());
        };
        let (patch, build) = patch.split_once('+').unwrap_or((patch, "x"));
        let (patch, pre) = match patch.split_once('-') {
            Some((patch, pre)) => (patch, pre.split('.').map(str::to_owned).collect()),
            None => (patch, Vec::new()),
        };
        let fits = |one: &str| {
            !one.is_empty() && one.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        if let Some(bad) = pre.iter().find(|one| !fits(one) || (is_number(one) && has_zero(one))) {
            return Err(format!("Invalid prerelease {bad:?}"));
        }
        if let Some(bad) = build.split('.').find(|one| !fits(one)) {
            return Err(format!("Invalid build meta data {bad:?}"));
        }
        Ok(Self {
            numbers: [part("major", major)?, part("minor", minor)?, part("patch", patch)?],
            pre,
        })
    }

    /// Also accepts `v1.2` and `01.2.3`.
    pub(crate) fn parse_tolerant(text: &str) -> Result<Self, String> {
        let text = text.strip_prefix('v').unwrap_or(text);
        let mut parts: Vec<String> = text.splitn(3, '.').map(str::to_owned).collect();
        for part in &mut parts {
            let plain = part.trim_start_matches('0');
            if part.len() > 1 && plain.len() < part.len() {
                let needs_zero = !plain.starts_with(|ch: char| ch.is_ascii_digit());
                *part = format!("{}{plain}", if needs_zero { "0" } else { "" });
            }
        }
        if parts.len() < 3 && parts.last().is_some_and(|last| last.contains(['+', '-'])) {
            return Err("short version cannot contain PreRelease/Build meta data".into());
        }
        parts.resize(3, "0".into());
        Self::parse(&parts.join("."))
    }

    pub(crate) fn compare(&self, other: &Self) -> Ordering {
        self.numbers.cmp(&other.numbers).then_with(|| match (self.pre.len(), other.pre.len()) {
            (0, 0) => Ordering::Equal,
            (0, _) => Ordering::Greater,
            (_, 0) => Ordering::Less,
            (one, more) => {
                let pairs = self.pre.iter().zip(&other.pre);
                let first = pairs.map(|(one, other)| pre_order(one, other)).find(|one| one.is_ne());
                first.unwrap_or_else(|| one.cmp(&more))
            }
        })
    }
}

fn is_number(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

fn has_zero(text: &str) -> bool {
    text.len() > 1 && text.starts_with('0')
}

fn part(name: &str, text: &str) -> Result<u64, String> {
    if !is_number(text) || text.is_empty() {
        return Err(format!("Invalid character(s) found in {name} number {text:?}"));
    }
    if has_zero(text) {
        let mut name = name.to_owned();
        name[..1].make_ascii_uppercase();
        return Err(format!("{name} number must not contain leading zeroes {text:?}"));
    }
    text.parse().map_err(|_| format!("strconv.ParseUint: parsing {text:?}: value out of range"))
}

/// Numeric pre-release identifiers compare as numbers, and sort before alphanumeric ones.
fn pre_order(one: &str, other: &str) -> Ordering {
    match (is_number(one), is_number(other)) {
        (true, true) => one.len().cmp(&other.len()).then_with(|| one.cmp(other)),
        (true, false) => Ordering::Less,
        (false, true) => Ordering::Greater,
        (false, false) => one.cmp(other),
    }
}
