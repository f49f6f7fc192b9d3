//! The checks of each Pod Security level and version, and helpers for their messages. A Restricted
//! check may override a Baseline one.

use std::collections::BTreeSet;

use serde_json::Value;

use super::baseline;
use super::policy::{Level, LevelVersion, Version};
use super::restricted;

/// The version that `latest` means.
const NEWEST: u32 = kijabi_model::version::MINOR;

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Violation {
    pub(super) reason: String,
    pub(super) detail: String,
}

/// A pod or pod template, and the policy version to apply.
pub(super) struct Subject<'a> {
    pub(super) metadata: &'a Value,
    pub(super) spec: &'a Value,
    pub(super) version: u32,
}

struct Check {
    /// The first minor version with this check.
    since: u32,
    /// The version from which a Restricted check overrides it.
    replaced: u32,
    run: fn(&Subject<'_>) -> Option<Violation>,
}

const NEVER: u32 = u32::MAX;

const fn check(since: u32, replaced: u32, run: fn(&Subject<'_>) -> Option<Violation>) -> Check {
    Check { since, replaced, run }
}

/// In the order in which violations are reported.
const BASELINE: &[Check] = &[
    check(0, NEVER, baseline::app_armor),
    check(0, 22, baseline::capabilities),
    check(0, NEVER, baseline::host_namespaces),
    check(0, 0, baseline::host_paths),
    check(0, NEVER, baseline::host_ports),
    check(34, NEVER, baseline::probe_hosts),
    check(0, NEVER, baseline::privileged),
    check(0, 35, baseline::proc_mount),
    check(0, NEVER, baseline::se_linux),
    check(0, 19, baseline::seccomp),
    check(0, NEVER, baseline::sysctls),
    check(0, NEVER, baseline::windows_host_process),
];

const RESTRICTED: &[Check] = &[
    check(8, NEVER, restricted::privilege_escalation),
    check(22, NEVER, restricted::capabilities),
    check(35, NEVER, baseline::masked_proc),
    check(0, NEVER, restricted::volumes),
    check(0, NEVER, restricted::non_root),
    check(23, NEVER, restricted::user),
    check(19, NEVER, restricted::seccomp),
];

/// The checks of `standard` that a pod fails.
pub(super) fn violations(standard: LevelVersion, metadata: &Value, spec: &Value) -> Vec<Violation> {
    let Version(version) = standard.version;
    let subject = Subject { metadata, spec, version: version.min(NEWEST) };
    let is_restricted = standard.level == Level::Restricted;
    let baseline = BASELINE.iter().filter(|check| {
        standard.level >= Level::Baseline && !(is_restricted && subject.version >= check.replaced)
    });
    let all = baseline.chain(RESTRICTED.iter().filter(|_| is_restricted));
    all.filter(|check| subject.version >= check.since)
        .filter_map(|check| (check.run)(&subject))
        .collect()
}

/// `reason (detail), reason (detail)`.
pub(super) fn forbidden_detail(found: &[Violation]) -> String {
    let each = found.iter().map(|Violation { reason, detail }| match detail.as_str() {
        "" => reason.clone(),
        detail => format!("{reason} ({detail})"),
    });
    each.collect::<Vec<_>>().join(", ")
}

/// The reasons alone.
pub(super) fn forbidden_reason(found: &[Violation]) -> String {
    found.iter().map(|one| one.reason.as_str()).collect::<Vec<_>>().join(", ")
}

impl<'a> Subject<'a> {
    /// All containers, in the order in which they are reported.
    pub(super) fn containers(&self) -> impl Iterator<Item = &'a Value> + use<'a> {
        let spec = self.spec;
        let lists = ["initContainers", "containers", "ephemeralContainers"].into_iter();
        lists.filter_map(move |list| spec[list].as_array()).flatten()
    }

    /// The names of the containers for which something holds.
    pub(super) fn containers_where(&self, holds: impl FnMut(&&'a Value) -> bool) -> Vec<&'a str> {
        self.containers().filter(holds).map(name_of).collect()
    }

    /// Whether the pod has its own user namespace, so that its root is not the node's.
    pub(super) fn has_user_namespace(&self) -> bool {
        self.spec["hostUsers"] == false
    }

    pub(super) fn is_windows(&self) -> bool {
        self.spec["os"]["name"] == "windows"
    }
}

pub(super) fn name_of(object: &Value) -> &str {
    object["name"].as_str().unwrap_or_default()
}

#[expect(clippy::unnecessary_wraps, reason = "each check ends with it")]
pub(super) fn found(reason: &str, detail: String) -> Option<Violation> {
    Some(Violation { reason: reason.to_owned(), detail })
}

/// The word for one or for several.
pub(super) fn plural<'a>(count: usize, one: &'a str, more: &'a str) -> &'a str {
    if count == 1 { one } else { more }
}

pub(super) fn quoted<T: AsRef<str>>(items: impl IntoIterator<Item = T>) -> String {
    let each = items.into_iter().map(|item| format!("\"{}\"", item.as_ref()));
    each.collect::<Vec<_>>().join(", ")
}

/// `container "a"` or `containers "a", "b"`.
pub(super) fn containers_named(names: &[&str]) -> String {
    format!("{} {}", plural(names.len(), "container", "containers"), quoted(names))
}

/// Names the pod and the containers that set a forbidden value.
pub(super) fn setters(pod: bool, containers: &[&str]) -> Vec<String> {
    let containers = (!containers.is_empty()).then(|| containers_named(containers));
    pod.then(|| "pod".to_owned()).into_iter().chain(containers).collect()
}

/// Values of one field of security contexts that are not allowed: whether the pod has one, which
/// containers do, and the values.
pub(super) fn bad_values<'a>(
    subject: &Subject<'a>,
    value: impl Fn(&'a Value) -> &'a Value,
    is_good: impl Fn(&str) -> bool,
) -> (bool, Vec<&'a str>, BTreeSet<&'a str>) {
    let mut values = BTreeSet::new();
    let mut is_bad = |owner: &'a Value| {
        let bad = value(&owner["securityContext"]).as_str().filter(|text| !is_good(text));
        values.extend(bad);
        bad.is_some()
    };
    let pod = is_bad(subject.spec);
    let containers = subject.containers_where(|one| is_bad(one));
    (pod, containers, values)
}
