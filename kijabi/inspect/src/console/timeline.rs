//! A lane for each workload, on which edits, rollouts and failures are marked.

use std::collections::{BTreeMap, HashMap};

use futures::future::join_all;
use jiff::Timestamp;
use kijabi_model::look::Look as _;
use maud::{Markup, html};
use serde_json::Value;

use super::frame::{Page, class, section};
use super::place::Place;
use super::tables::Running;
use crate::essence::{begins_deletion, is_users_edit};
use crate::objects::{self, Health, condition};
use crate::past::{Change, Changes, Filter, Operation};
use crate::{limits, moment, why};

/// In minutes.
const SPANS: [(&str, i64); 5] =
    [("15m", 15), ("1h", 60), ("6h", 360), ("24h", 1_440), ("7d", 10_080)];
/// Jobs come before pods, which are led to a CronJob through them.
const RESOURCES: [&str; 6] = [
    "deployments.apps",
    "statefulsets.apps",
    "daemonsets.apps",
    "cronjobs.batch",
    "jobs.batch",
    "pods",
];
/// The width of a lane. Of each sort, one mark is drawn at a position.
const POSITIONS: i64 = 200;

/// Namespace, name and kind.
type LaneKey = [String; 3];

/// In the order in which they are drawn.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Sort {
    Rollout,
    Failure,
    Edit,
}

struct Mark {
    from: Timestamp,
    to: Timestamp,
    text: String,
}

#[derive(Default)]
struct Lane {
    /// None if the workload is gone.
    health: Option<Health>,
    marks: BTreeMap<(Sort, i64), Mark>,
}

struct Timeline {
    from: Timestamp,
    to: Timestamp,
    lanes: BTreeMap<LaneKey, Lane>,
    /// The CronJob of a Job.
    parents: HashMap<LaneKey, LaneKey>,
    /// The marks that have not ended, by sort, namespace and object.
    open: BTreeMap<(Sort, String, String), (LaneKey, Mark)>,
}

pub(super) async fn view(page: &Page<'_>) -> anyhow::Result<Markup> {
    let extent = page.extent.as_ref().map_err(|error| anyhow::anyhow!("{error:#}"))?;
    let (span, minutes) = SPANS.into_iter().find(|it| it.0 == page.place.tab).unwrap_or(SPANS[1]);
    let (from, to) =
        (moment::shifted(page.now(), -60_000 * minutes).max(extent.begins), page.now());
    let read = async |resource: &str| {
        let (namespace, resource) = (page.place.namespace.clone(), resource.to_owned());
        let mut changes = Changes::new(
            &page.session,
            Filter { namespace, resource, since: Some(from), ..Filter::default() },
        );
        changes.budget = limits::CHANGES_READ_FOR_PAGE;
        changes.rest().await.map(|all| (all, changes.has_more()))
    };
    let (running, lists) = tokio::join!(Running::of(page), join_all(RESOURCES.map(read)));
    let (lanes, parents, open) = Default::default();
    let mut timeline = Timeline { from, to, lanes, parents, open };
    let mut warnings: Vec<_> = extent.gaps_in(from, to).iter().map(|gap| gap.text()).collect();
    for (resource, list) in RESOURCES.iter().zip(lists) {
        let (changes, is_cut) =
            list.inspect_err(|error| warnings.push(error.to_string())).unwrap_or_default();
        if let Some(oldest) = changes.first().filter(|_| is_cut) {
            warnings.push(format!(
                "Changes of {resource} before {} are too many to show.",
                moment::show(oldest.time)
            ));
        }
        for change in &changes {
            timeline.add(change);
        }
    }
    for ((sort, ..), (lane, mark)) in std::mem::take(&mut timeline.open) {
        timeline.mark(lane, sort, mark);
    }
    for it in running?.workloads() {
        let key = [it.item.namespace(), it.item.name(), it.kind.2].map(str::to_owned);
        timeline.lanes.entry(key).or_default().health = Some(it.state().0);
    }
    let link = |tab: &str| Place { tab: tab.to_owned(), ..page.place.clone() }.link();
    Ok(section(
        "Timeline",
        Ok(html! {
            nav { @for (name, _) in SPANS { a.current[name == span] href=(link(name)) { (name) } } }
            @for warning in warnings { p.warning { (warning) } }
            (timeline.draw(page))
        }),
    ))
}

fn is_rolling(workload: &Value) -> bool {
    let status = &workload["status"];
    let all = status.int("replicas") + status.int("currentNumberScheduled");
    status.int("updatedReplicas") + status.int("updatedNumberScheduled") < all
        || condition(status, "Progressing", "True")
            .is_some_and(|it| it["reason"] != "NewReplicaSetAvailable")
        || status["currentRevision"] != status["updateRevision"]
}

/// How a pod or a workload is failing.
fn failure(object: &Value) -> Option<&str> {
    let status = &object["status"];
    if object["kind"] == "Pod" {
        return Some(objects::state_of(object)).filter(|it| it.1 == Health::Bad).map(|it| it.0);
    }
    let is_down = |_: &&Value| !is_rolling(object);
    let troubles = [("ReplicaFailure", "True"), ("Progressing", "False"), ("Failed", "True")];
    let trouble = troubles.iter().find_map(|(kind, is)| condition(status, kind, is));
    trouble.or(condition(status, "Available", "False").filter(is_down)).map(|it| it.text("reason"))
}

fn restarts(pod: Option<&Value>) -> i64 {
    pod.iter()
        .flat_map(|it| objects::container_statuses(&it["status"]))
        .map(|it| it.int("restartCount"))
        .sum()
}

impl Timeline {
    fn position(&self, time: Timestamp) -> i64 {
        let [from, to, time] = [self.from, self.to, time].map(Timestamp::as_millisecond);
        ((time - from) * POSITIONS / (to - from).max(1)).clamp(0, POSITIONS - 1)
    }

    fn mark(&mut self, lane: LaneKey, sort: Sort, mark: Mark) {
        let (position, to) = (self.position(mark.from), mark.to);
        let drawn =
            self.lanes.entry(lane).or_default().marks.entry((sort, position)).or_insert(mark);
        drawn.to = drawn.to.max(to);
    }

    fn add(&mut self, change: &Change) {
        let (before, after, time) = (change.before.as_ref(), change.after.as_ref(), change.time);
        let Some(object) = after.or(before) else { return };
        let key = |(kind, name): (&str, &str)| [&change.namespace, name, kind].map(str::to_owned);
        let (own, owner) = (key((&change.kind, &change.name)), why::workload_of(object).map(key));
        let lane = match (change.kind.as_str(), owner) {
            ("Pod", None) => return,
            ("Pod", Some(owner)) => self.parents.get(&owner).cloned().unwrap_or(owner),
            ("Job", Some(owner)) if owner[2] == "CronJob" => {
                self.parents.entry(own).or_insert(owner).clone()
            }
            _ => own,
        };
        let (name, point) = (change.object(), |text: String| Mark { from: time, to: time, text });
        let is_edit = change.operation == Operation::Created
            || begins_deletion(change)
            || is_users_edit(change);
        if is_edit && !change.automatic && lane[1] == change.name {
            self.mark(
                lane.clone(),
                Sort::Edit,
                point(format!("{}{}", change.action(), change.by())),
            );
        }
        if restarts(after) > restarts(before) {
            self.mark(lane.clone(), Sort::Failure, point(format!("{name} restarted")));
        }
        let rollout = [before, after].map(|it| it.filter(|it| is_rolling(it)).map(|_| "rollout"));
        for (sort, [was, is]) in [
            (Sort::Rollout, rollout),
            (Sort::Failure, [before, after].map(|it| it.and_then(failure))),
        ] {
            let (id, Some(what)) = ((sort, change.namespace.clone(), name.clone()), is.or(was))
            else {
                continue;
            };
            let mark =
                self.open.remove(&id).map_or_else(|| point(format!("{name}: {what}")), |it| it.1);
            // What has failed for good does not go on failing.
            if is.is_none() || change.kind == "Job" || object["status"]["phase"] == "Failed" {
                self.mark(lane.clone(), sort, Mark { to: time, ..mark });
            } else {
                self.open.insert(id, (lane.clone(), Mark { to: self.to, ..mark }));
            }
        }
    }

    fn draw(&self, page: &Page<'_>) -> Markup {
        let mut lanes: Vec<_> =
            self.lanes.iter().filter(|(key, _)| page.place.finds(&[&key.join(" ")])).collect();
        lanes.sort_by_key(|(_, lane)| (lane.health != Some(Health::Bad), lane.marks.is_empty()));
        let percent = |positions: i64| format!("{}%", positions as f64 * 100.0 / POSITIONS as f64);
        let length = self.to.as_millisecond() - self.from.as_millisecond();
        let format = if length > 43_200_000 { "%b %-d, %H:%M" } else { "%H:%M:%S" };
        let ticks = (0..=4).map(|it| {
            moment::local(moment::shifted(self.from, length * it / 4)).strftime(format).to_string()
        });
        html! {
            table.lanes {
                thead { tr { th { "Workload" } th { div.ticks { @for tick in ticks { span { (tick) } } } } } }
                tbody { @for ([namespace, name, kind], lane) in lanes.iter().take(limits::LANES) { tr {
                    td class=(class(lane.health.unwrap_or(Health::Done))) {
                        a href=(page.place.object(kind, namespace, name)) { (name) }
                        " " span.faint { (kind) " in " (namespace) }
                    }
                    td { svg { @for ((sort, at), mark) in &lane.marks {
                        @let width = percent((self.position(mark.to) - at).max(1));
                        a href=(page.place.at(Some(mark.from)).object(kind, namespace, name)) {
                            title { (moment::show(mark.from)) " " (mark.text) }
                            @match sort {
                                Sort::Rollout => rect.rollout x=(percent(*at)) y="3" width=(width) height="8" rx="2" {},
                                Sort::Failure => rect.failure x=(percent(*at)) y="13" width=(width) height="8" rx="2" {},
                                Sort::Edit => circle.edit cx=(percent(*at)) cy="12" r="5" {},
                            }
                        }
                    } } }
                } } }
            }
            p.pager.legend {
                span.edit { "● edit" } span.rollout { "▬ rollout" } span.failure { "▬ failure" }
                "A mark leads to that moment."
                @if lanes.len() > limits::LANES { " " (lanes.len() - limits::LANES) " more lanes are left out: use the filter." }
            }
        }
    }
}
