//! Error lines that repeat in the logs of containers. Healthy programs log errors, too, so a
//! log alone is never a fault.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::{
    Facts, MINUTE, RECENT_SECONDS, REPEATS, Reason, Report, Severity, how_often, is_ready,
};
use crate::objects::{self, meta};

const CONTAINERS_MAX: usize = 4;
const SHOWN_MAX: usize = 2;
const LINE_CHARS_MAX: usize = 400;
/// An error this close to the end may be why the log ends, even if it came once.
const LAST_LINES: usize = 5;
/// How resolvers say that a name has no address.
pub(super) const UNRESOLVED: &str = "no such host|bad address|nxdomain|servfail|not resolve|can't resolve|to resolve\
    |not be resolved|name resolution|service not known|unknownhost|enotfound|eai_again|host not found|server misbehaving";
/// How other libraries say that a program cannot use something that it needs.
const BLOCKED: &str = "connection refused|econnrefused|no route to host|unreachable|i/o timeout|timed out|etimedout\
    |deadline exceeded|can't connect|not connect|unable to connect|failed to connect|is forbidden|x509:|certificate verify\
    |permission denied|eacces|not permitted|read-only file|no space left|too many open files|too many connections\
    |out of memory|outofmemory|authentication failed|access denied|accessdenied|already in use|no matches for kind\
    |could not find the requested resource";
const ERROR_WORDS: &str = "error|err|erro|fatal|panic|crit|critical|emerg|severe|failed|failure|cannot|can't|unable|denied|forbidden|unauthorized|segmentation|killed";
const QUIET_LEVELS: [&str; 4] = ["info", "debug", "trace", "notice"];

pub(super) fn has_any(lower: &str, phrases: &str) -> bool {
    phrases.split('|').any(|it| lower.contains(it))
}

/// Whether a line is an error, and if so whether it tells that the program is blocked.
fn classify(line: &str) -> Option<bool> {
    let lower = format!("{line:.2000}").to_lowercase();
    if has_any(&lower, UNRESOLVED) || has_any(&lower, BLOCKED) {
        return Some(true);
    }
    // The first level or error word decides. klog begins a line with its level and the date: `E0131`.
    let is_klog = |level: char| {
        line.strip_prefix(level)
            .and_then(|it| it.get(..4))
            .is_some_and(|it| it.parse::<u16>().is_ok())
    };
    let words = lower.split(|it: char| !it.is_alphanumeric() && !"'/_".contains(it));
    let mut loud = words.take_while(|it| !QUIET_LEVELS.contains(it));
    let has_word =
        loud.any(|it| ERROR_WORDS.split('|').any(|word| word == it) || it.ends_with("exception"));
    let is_denied =
        has_any(&lower, "\":null|=<nil>|=nil|error=0|failed=0|failed: 0| 0 failed|no error");
    (is_klog('E') || line.starts_with("Caused by:") || has_word && !is_denied && !is_klog('I'))
        .then_some(false)
}

/// A line without its times, addresses and IDs.
fn pattern(line: &str) -> Vec<&str> {
    line.split(|it: char| !it.is_alphanumeric())
        .filter(|it| it.len() > 1 && !it.contains(char::is_numeric))
        .take(24)
        .collect()
}

/// The tail of a container's log, preceded by the last distinct errors. Empty for past times.
pub(in crate::why) fn log_lines(facts: &Facts, pod: &Value, name: &str, last: bool) -> Vec<String> {
    let log = facts.log(pod, name, last).unwrap_or_default();
    let mut lines = log.iter().rev().map(|it| it.1).filter(|it| !it.trim().is_empty());
    let mut shown: Vec<_> = lines.by_ref().take(3).collect();
    let mut seen: BTreeSet<_> = shown.iter().map(|it| pattern(it)).collect();
    shown.extend(lines.filter(|it| classify(it).is_some() && seen.insert(pattern(it))).take(3));
    shown.iter().rev().map(|line| format!("log: {line:.LINE_CHARS_MAX$}")).collect()
}

/// The ongoing errors, most severe first, each with its count and its latest line.
fn errors<'a>(
    now: Timestamp,
    lines: &[(Timestamp, &'a str)],
) -> Vec<(Severity, i64, (Timestamp, &'a str))> {
    let classes: Vec<_> = lines.iter().map(|it| classify(it.1)).collect();
    let mut groups = BTreeMap::<_, Vec<usize>>::new();
    for at in (0..lines.len()).filter(|at| classes[*at].is_some()) {
        groups.entry(pattern(lines[at].1)).or_default().push(at);
    }
    let (age, mut found) = (|at: usize| now.duration_since(lines[at].0).as_secs(), Vec::new());
    for group in groups.into_values() {
        let (first, last, count) = (group[0], group[group.len() - 1], group.len() as i64);
        let longest_pause = group.windows(2).map(|it| age(it[0]) - age(it[1])).max().unwrap_or(0);
        let goes_on = count >= REPEATS && age(last) <= (3 * longest_pause + 3).min(RECENT_SECONDS);
        let is_last_word = last + 1 == lines.len() && age(last) < 5 * MINUTE;
        let dominates = 3 * classes[first..].iter().flatten().count() > 2 * (lines.len() - first);
        let is_blocked = classes[last] == Some(true);
        if goes_on && (is_blocked || dominates && count > REPEATS) || is_last_word && is_blocked {
            found.push((Severity::Hint, count, lines[last]));
        } else if goes_on || last + LAST_LINES >= lines.len() {
            found.push((Severity::Note, count, lines[last]));
        }
    }
    found.sort_by_key(|it| (it.0, -it.1));
    found
}

/// Returns the lines that are hints. The status rules show the log of a pod that is not ready.
pub(super) fn check<'a>(facts: &'a Facts, pod: &Value, report: &mut Report) -> Vec<&'a str> {
    let mut hints = Vec::new();
    let has_completed = pod["status"]["phase"] == "Succeeded";
    let running = objects::container_statuses(&pod["status"])
        .filter(|it| has_completed || it["state"].has("running"));
    for name in running.take(CONTAINERS_MAX).map(|it| it.text("name")) {
        let lines = report.read("logs", facts.log(pod, name, false)).unwrap_or_default();
        let end = lines.last().filter(|_| has_completed).map_or(facts.now, |it| it.0);
        for (severity, count, (time, line)) in errors(end, &lines).into_iter().take(SHOWN_MAX) {
            hints.extend((severity == Severity::Hint).then_some(line));
            let text = format!("container {name} logs: {line:.LINE_CHARS_MAX$}");
            if (has_completed || is_ready(pod))
                && report
                    .signals
                    .iter()
                    .all(|it| it.0 > severity || pattern(&it.2.text) != pattern(&text))
            {
                let detail = format!(
                    "in pod/{}, {}",
                    meta(pod, "name"),
                    how_often(count, facts.age(Some(time)))
                );
                report.add(severity, Reason::with(text, [detail]));
            }
        }
    }
    hints
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The highest severity for a log with one line a second, followed by `silence` seconds.
    fn weigh(lines: &[&str], silence: i64) -> Option<Severity> {
        let at = |second| Timestamp::from_second(second).unwrap();
        let lines: Vec<_> = (0..).map(at).zip(lines.iter().copied()).collect();
        errors(at(lines.len() as i64 + silence), &lines).first().map(|it| it.0)
    }

    #[test]
    fn a_hint_takes_errors_that_go_on_and_block_or_dominate() {
        let refused = ["dial 10.0.0.1:5432: connection refused", "GET /"].repeat(5);
        assert_eq!(weigh(&refused, 0), Some(Severity::Hint));
        assert_eq!(weigh(&refused, 30), Some(Severity::Note));
        assert_eq!(weigh(&[refused, vec!["GET /"; 30]].concat(), 0), None);
        assert_eq!(weigh(&["ERROR no table users"; 5], 0), Some(Severity::Hint));
        assert_eq!(weigh(&["ERROR unknown user 7", "GET /"].repeat(9), 0), Some(Severity::Note));
    }

    #[test]
    fn the_word_error_alone_makes_no_error() {
        for line in [
            "GET /error 200",
            "level=info msg=\"retry on error\"",
            "{\"error\":null}",
            "9 done, 0 failed",
            "I0131 x] failed over",
            "키잡이",
        ] {
            assert_eq!(classify(line), None, "{line}");
        }
        for line in ["E0131 10:00:00 x.go:1] no", "java.io.IOException: x", "[error] no info"] {
            assert_eq!(classify(line), Some(false), "{line}");
        }
    }
}
