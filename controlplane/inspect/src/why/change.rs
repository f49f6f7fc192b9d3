//! Searches the history for when an object was last healthy, and for the user changes to it or its
//! dependencies around that time.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use kijabi_common::clock::{self, Instant};

use super::diagnosis::Dependency;
use super::{Diagnosis, Fetcher, Reason, status};
use crate::desired::{begins_deletion, desired_state, is_users_edit};
use crate::history_api::{Change, Changes, Extent, Filter, Operation, before_run};
use crate::resources::{Catalog, Target};
use crate::session::Session;
use crate::{diff, limits, suggested, times, trash};

/// The precision of the bisection, in milliseconds.
const PRECISION: i64 = 500;
/// How many changes are read per dependency.
const CHANGES_EACH: usize = 8;
/// Objects that can break a workload merely by being created.
const RESTRICTIONS: [&str; 6] = [
    "NetworkPolicy",
    "ResourceQuota",
    "LimitRange",
    "PodDisruptionBudget",
    "MutatingWebhookConfiguration",
    "ValidatingWebhookConfiguration",
];

pub(super) struct Bisection<'a> {
    session: &'a Session,
    catalog: &'a Catalog,
    target: &'a Target,
    deadline: Instant,
}

impl<'a> Bisection<'a> {
    pub(super) fn new(
        session: &'a Session,
        catalog: &'a Catalog,
        target: &'a Target,
        time: Duration,
    ) -> Self {
        Self { session, catalog, target, deadline: clock::now() + time }
    }

    /// Of the result, only `all_reasons` and `healthy_until` count.
    pub(super) async fn run(&self, now: &Diagnosis) -> Diagnosis {
        let mut past = Diagnosis::default();
        // The history does not have a manifest's file.
        if self.target.is("addons.k3s.cattle.io") {
            return past;
        }
        let Ok(extent) = Extent::fetch(self.session).await else { return past };
        let mut changes = self.changes(now.needs.iter()).await;
        let namespace = &self.target.namespace;
        let nearby =
            self.newest(Filter { without_objects: true, ..Filter::within(namespace) }).await;
        let edges = changes.iter().chain(&nearby).map(|it| times::shifted(it.time, -1)).collect();
        let search = tokio::time::timeout_at(self.deadline, self.last_health(&extent, edges));
        if let Ok(Some((until, then))) = search.await {
            changes.extend(self.changes(then.needs.difference(&now.needs)).await);
            let state = if then.is_healthy() { "was healthy" } else { "showed no fault" };
            past.reasons.push(Reason::new(format!(
                "{} {state} until {}",
                self.target,
                times::show(until)
            )));
            past.healthy_until = Some(until);
        }
        if now.undo_is_futile {
            return past;
        }
        changes.sort_by_key(|change| (change.time, change.revision()));
        changes.dedup_by_key(|change| change.revision());
        let (suspects, mut seen) = (self.suspects(&changes, past.healthy_until), BTreeSet::new());
        for first in suspects.iter().filter(|it| seen.insert(it.object())).take(limits::DETAILS) {
            let last = changes.iter().rfind(|it| it.object() == first.object()).unwrap_or(first);
            let describe_changes = self.describe_changes(first, last).await;
            if self.is_own(first) {
                past.last_change = describe_changes;
            } else {
                past.reasons.extend(describe_changes);
            }
        }
        if let Some(until) = past.healthy_until.filter(|_| !namespace.is_empty())
            && let time =
                suspects.first().map_or(until, |it| times::shifted(it.time, -1).min(until))
            && nearby.iter().any(|it| it.time > time)
        {
            let time = before_run(self.session, namespace, time).await.unwrap_or(time);
            let offer = Reason::new("to put the whole namespace back as it was before");
            past.way_back = Some(offer.advising(times::rewind_command(namespace, time)));
        }
        past
    }

    fn is_own(&self, change: &Change) -> bool {
        self.target.is(&change.resource) && change.name == self.target.name
    }

    async fn changes(&self, needs: impl Iterator<Item = &Dependency>) -> Vec<Change> {
        let of = |[resource, namespace, name]: Dependency| {
            self.newest(Filter { namespace, resource, name, ..Filter::default() })
        };
        join_all(needs.take(limits::DEPENDENCIES).cloned().map(of)).await.concat()
    }

    async fn newest(&self, filter: Filter) -> Vec<Change> {
        let is_brief = filter.without_objects;
        let mut changes = Changes::new(self.session, filter.omitting("status,events,automatic"));
        changes.budget = limits::CHANGES_PAGE;
        let mut all = changes.rest().await.unwrap_or_default();
        all.retain(|it| {
            is_brief
                || it.operation == Operation::Created
                || begins_deletion(it)
                || is_users_edit(it)
        });
        all.split_off(all.len().saturating_sub(CHANGES_EACH))
    }

    /// None if the object did not exist, or cannot be read.
    async fn at(&self, time: Timestamp) -> Option<Diagnosis> {
        let then = self.session.at(Some(time));
        let object = then.find(&self.target.path()).await.ok()??;
        let mut gatherer = Fetcher::new(&then, &self.target.namespace);
        gatherer.facts.is_brief = true;
        Some(gatherer.run(|facts| status::verdict(facts, self.catalog, self.target, &object)).await)
    }

    /// Samples just before user changes and at growing intervals into the past, then bisects.
    async fn last_health(
        &self,
        extent: &Extent,
        edges: Vec<Timestamp>,
    ) -> Option<(Timestamp, Diagnosis)> {
        let mut bad = self.session.at.unwrap_or(extent.now);
        // The history may not show this fault, for example one in a Secret.
        self.at(bad).await.filter(Diagnosis::is_unhealthy)?;
        let steps =
            (0..12).map(|step| times::shifted(bad, -(1_000 << (2 * step))).max(extent.begins));
        let mut times: BTreeSet<_> = steps.chain(edges).filter(|time| *time < bad).collect();
        let mut good = loop {
            let time = times.pop_last()?;
            match self.at(time).await {
                Some(diagnosis) if diagnosis.is_unhealthy() => bad = time,
                diagnosis => break (time, diagnosis),
            }
        };
        let mut time = times::shifted(good.0, 1);
        while bad.as_millisecond() - good.0.as_millisecond() > PRECISION {
            match self.at(time).await {
                Some(diagnosis) if diagnosis.is_unhealthy() => bad = time,
                diagnosis => good = (time, diagnosis),
            }
            time = times::shifted(good.0, (bad.as_millisecond() - good.0.as_millisecond()) / 2);
        }
        Some((good.0, good.1?))
    }

    /// The changes that may have broken the object, oldest first.
    fn suspects<'c>(&self, changes: &'c [Change], until: Option<Timestamp>) -> Vec<&'c Change> {
        let is_later = |it: &Change| until.is_some_and(|until| it.time > until);
        let is_harm = |it: &Change| {
            it.operation != Operation::Created
                || is_later(it) && RESTRICTIONS.contains(&it.kind.as_str())
        };
        // Pods read their configuration when they start, which may be long after its change.
        let is_workload =
            |it: &Change| it.after.as_ref().is_some_and(|it| it["spec"].get("template").is_some());
        let start = changes.iter().rfind(|it| !is_later(it) && is_workload(it));
        let start = start.or_else(|| changes.iter().rfind(|it| !is_later(it) && self.is_own(it)));
        let is_latent = |it: &Change| {
            (until.is_none() || ["configmaps", "secrets"].contains(&it.resource.as_str()))
                && start.is_none_or(|start| it.time >= start.time)
                && !changes.iter().any(|next| next.object() == it.object() && next.time > it.time)
        };
        // Unless a change broke it at once, so did a change of its pods that had not settled yet.
        let is_sudden = changes.iter().any(|it| {
            is_harm(it) && is_later(it) && Some(times::shifted(it.time, -PRECISION)) <= until
        });
        let rollout = changes.iter().rfind(|it| {
            let [old, new] = [&it.before, &it.after].map(|it| it.as_ref().map(|it| &it["spec"]));
            old.is_some_and(|it| it.get("template").is_some())
                && (old != new || it.is_deletion())
                && !is_later(it)
        });
        let is_unsettled = |it: &Change| {
            let settled = times::shifted(it.time, 1_000 * limits::SETTLING_SECONDS);
            !is_sudden
                && rollout.is_some_and(|last| last.time == it.time)
                && until.is_some_and(|until| until < settled)
        };
        let is_suspect = |it: &&Change| is_later(it) || is_latent(it) || is_unsettled(it);
        let found: Vec<_> = changes.iter().filter(|it| is_harm(it)).filter(is_suspect).collect();
        // These are dependencies only once they refuse a pod, which may be long after their change.
        let refusing = changes.iter().rfind(|it| match it.kind.as_str() {
            "NetworkPolicy" | "PodDisruptionBudget" => false,
            "Namespace" => it.operation == Operation::Updated,
            "ServiceAccount" => it.is_deletion(),
            kind => RESTRICTIONS.contains(&kind) && !it.is_deletion(),
        });
        let refusing =
            refusing.filter(|it| until.is_some() && start.is_none_or(|start| it.time > start.time));
        if found.is_empty() { Vec::from_iter(refusing) } else { found }
    }

    /// Describes one object's changes from `first` to `last`, unless they cancel out.
    async fn describe_changes(&self, first: &Change, last: &Change) -> Option<Reason> {
        let arguments = first.target(self.catalog).ok()?.arguments();
        let sides = first.before.as_ref().zip(last.after.as_ref().filter(|_| !last.is_deletion()));
        let fields = sides
            .map(|(before, after)| diff::fields(&desired_state(before), &desired_state(after)));
        let is_new = first.operation == Operation::Created;
        if fields.as_ref().is_some_and(Vec::is_empty) || is_new && last.is_deletion() {
            return None;
        }
        let is_only = first.revision() == last.revision();
        let what = if first.is_deletion() {
            "deleted"
        } else if is_new {
            "created"
        } else {
            "changed"
        };
        let subject = match self.is_own(first) {
            true if is_only => format!("last {what}"),
            true => format!("then {what}"),
            false => format!("{}, on which it depends, was {what}", first.object()),
        };
        let mut command = if is_new {
            Some(suggested::delete(&arguments))
        } else if is_only {
            Some(suggested::undo(&arguments))
        } else {
            Some(suggested::undo(format!("{arguments} --to {:.3}", times::shifted(first.time, -1))))
        };
        if first.resource == "secrets" {
            let kept = trash::Contents::fetch(self.session, &[("namespace", &first.namespace)])
                .await
                .unwrap_or_default();
            command =
                kept.secret_before(&first.namespace, &first.name, first.revision()).and(command);
        }
        let again =
            (!is_only).then(|| format!("changed again{} at {}", last.by(), times::show(last.time)));
        let details = first.gap().into_iter().chain(again).chain(fields.into_iter().flatten());
        let text = format!("{subject}{} at {}", first.by(), times::show(first.time));
        Some(match command {
            Some(command) => Reason::with(text + "; to go back", details).advising(command),
            None => Reason::with(text, details),
        })
    }
}
