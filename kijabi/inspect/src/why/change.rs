//! The last change by a user to an object, or to a ConfigMap that its pods need.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Reason, pod};
use crate::past::{Change, Changes, Filter, Operation};
use crate::resources::Target;
use crate::session::Session;
use crate::undo::essence::{essence, is_users_edit};
use crate::{diff, limits, moment, objects};

/// The edits of ConfigMaps since the object's own last change, and that change.
pub(super) async fn last(
    session: &Session,
    target: &Target,
    object: &Value,
) -> (Vec<Reason>, Option<Reason>) {
    let own = newest(session, Filter::of(target)).await;
    let since = own.as_ref().map(|change| change.time);
    let needed = pod::needs(objects::pod_template(object)).into_iter();
    let maps: BTreeSet<String> = needed.filter(|it| it.0 == "ConfigMap").map(|it| it.1).collect();
    let mut others = Vec::new();
    for name in maps.into_iter().take(limits::DETAILS) {
        let subject = format!("ConfigMap {name}, which it needs, was changed");
        let arguments = format!("configmap/{name} -n {}", target.namespace);
        let filter = Filter { resource: "configmaps".into(), name, since, ..Filter::of(target) };
        others.extend(newest(session, filter).await.and_then(|it| told(&it, &subject, &arguments)));
    }
    (others, own.and_then(|it| told(&it, "last changed", &target.arguments())))
}

async fn newest(session: &Session, filter: Filter) -> Option<Change> {
    let mut changes = Changes::new(session, filter);
    changes.budget = limits::CHANGES_READ_FOR_PAGE;
    changes.find(|it| it.operation != Operation::Updated || is_users_edit(it)).await.ok()?
}

fn told(change: &Change, subject: &str, arguments: &str) -> Option<Reason> {
    let fields = diff::fields(&essence(change.before.as_ref()?), &essence(change.after.as_ref()?));
    let (by, at) = (change.by(), moment::show(change.time));
    let text = format!("{subject}{by} at {at}; to go back: kijabi undo {arguments}");
    Some(Reason::with(text, change.gap().into_iter().chain(fields)))
}
