//! The list and the plan of an undo, for a script. Keys are in base64, as etcdctl's are, and as text.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kijabi_archive::time;
use kijabi_undo::{Change, Content, Found, Listing, Outcome, Plan, Reason, State};
use serde_json::{Value, json};

use super::suggested::Suggested;
use super::text;
use crate::keys::cell;
use crate::kv::flags::Undo;

pub(super) fn listing(listing: &Listing, suggested: &Suggested<'_>) -> Value {
    let found = |it: &Found| {
        json!({
            "revisions": it.revisions, "keys": it.keys, "before": it.time_ms.map(time),
            "first_key": STANDARD.encode(&it.first_key), "first_key_text": cell(&it.first_key),
            "command": suggested.found(it),
        })
    };
    json!({
        "deletions": listing.deletions.iter().map(found).collect::<Value>(),
        "overwrites": listing.overwrites.iter().map(found).collect::<Value>(),
        "searched": listing.searched, "faults": listing.faults,
    })
}

pub(super) fn plan(
    plan: &Plan,
    outcome: Option<&Outcome>,
    flags: &Undo,
    suggested: &Suggested<'_>,
) -> Value {
    let written = outcome.filter(|it| it.transactions > 0).map(|it| &it.revisions);
    let is_atomic = match outcome {
        Some(it) if it.failure.is_none() => it.transactions <= 1,
        Some(it) => plan.is_atomic && it.transactions == 0,
        None => plan.is_atomic,
    };
    let mut object = json!({
        "cluster_id": plan.cluster_id, "revision": plan.revision, "revisions": plan.revisions,
        "archive": plan.archive, "gap": plan.gap, "atomic": is_atomic,
        "written": written, "reverse": written.map(|it| suggested.reverse(it)),
    });
    object["changes"] = plan.changes.iter().map(|it| change(it, flags.show_values)).collect();
    object
}

fn change(change: &Change, shows_values: bool) -> Value {
    let state = match change.state {
        State::Planned => "planned",
        State::Written => "written",
        State::Unneeded => "unneeded",
        State::Left(_) => "left",
    };
    let mut object =
        json!({"key": STANDARD.encode(&change.key), "key_text": cell(&change.key), "state": state});
    match change.state {
        State::Planned | State::Written => object["action"] = text::action(change).into(),
        State::Unneeded => {}
        State::Left(reason) => {
            object["reason"] = name(reason).into();
            object["message"] = reason.to_string().into();
        }
    }
    if let Some(to) = change.to.as_ref().filter(|it| it.lease != 0) {
        object["lease"] = to.lease.into();
    }
    if shows_values {
        let value = |content: Option<&Content>| json!(content.map(|it| STANDARD.encode(&it.value)));
        object["value_now"] = value(change.from.as_ref());
        object["value_before"] = value(change.to.as_ref());
    }
    object
}

fn name(reason: Reason) -> &'static str {
    match reason {
        Reason::Written(_) => "written-later",
        Reason::Deleted(_) => "deleted-later",
        Reason::Revived(_) => "perhaps-revived",
        Reason::LeaseEnded(_) => "lease-ended",
        Reason::LeaseDenied(_) => "lease-denied",
        Reason::Doomed => "terminating",
        Reason::TooLarge => "too-large",
    }
}
