//! What is wrong in a namespace or the cluster: every object is examined, and faults are grouped by
//! their cause. Each kind is listed once.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use futures::future::join_all;
use futures::{StreamExt as _, stream};
use serde::Serialize;
use serde_json::Value;

use super::change::Inquiry;
use super::{Answer, Excuse, Reason, Verdict, deleted, examine, pod, pruned, webhook};
use crate::limits;
use crate::objects::{self, Health, meta};
use crate::resources::{CLAIMS, Catalog, DEFINITIONS, Resource, Target, VOLUMES};
use crate::session::{self, Session, Snapshot, code_of, with_query};

/// The first of these that suffers from a cause tells it, and its past is asked.
const EXAMINED: [&str; 19] = [
    "nodes",
    webhook::CONFIGURATIONS[0],
    webhook::CONFIGURATIONS[1],
    "deployments.apps",
    "statefulsets.apps",
    "daemonsets.apps",
    "cronjobs.batch",
    "jobs.batch",
    "replicasets.apps",
    "pods",
    CLAIMS,
    "services",
    "ingresses.networking.k8s.io",
    "horizontalpodautoscalers.autoscaling",
    "poddisruptionbudgets.policy",
    webhook::API_SERVICES,
    DEFINITIONS,
    VOLUMES,
    "namespaces",
];
/// What the rules only consult.
const CONSULTED: [&str; 4] = [
    "networkpolicies.networking.k8s.io",
    "ingressclasses.networking.k8s.io",
    "storageclasses.storage.k8s.io",
    "resourcequotas",
];

/// One cause.
#[derive(Serialize)]
pub(crate) struct Finding {
    pub(crate) namespace: String,
    #[serde(flatten)]
    pub(crate) reason: Reason,
    #[serde(serialize_with = "as_arguments")]
    pub(crate) affects: Vec<Target>,
    /// Since when, and whose changes came then.
    pub(crate) past: Vec<Reason>,
    /// The position of the first answer with this cause.
    #[serde(skip)]
    witness: usize,
}

fn as_arguments<S: serde::Serializer>(all: &[Target], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(all.iter().map(Target::arguments))
}

#[derive(Default)]
pub(crate) struct Survey {
    namespace: String,
    /// The widest first.
    pub(crate) findings: Vec<Finding>,
    /// What is no fault, or not known.
    pub(crate) notes: Vec<Reason>,
    /// Colour and summary by UID.
    pub(crate) verdicts: HashMap<String, (Health, String)>,
    /// Whether something could not be listed, or has not settled.
    is_open: bool,
    /// Whether something was not examined in full.
    has_unknowns: bool,
}

impl Survey {
    /// Of the cluster, if the namespace is empty.
    pub(crate) async fn of(
        session: &Session,
        catalog: &Catalog,
        namespace: &str,
    ) -> anyhow::Result<Self> {
        let mut survey = Self { namespace: namespace.to_owned(), ..Self::default() };
        let is_custom = |it: &&Resource| {
            it.group.contains('.')
                && (!it.group.ends_with(".k8s.io") || it.group.starts_with("gateway."))
        };
        let known = EXAMINED.iter().filter_map(|id| catalog.named(id).ok());
        let resources = known.chain(catalog.stored().into_iter().filter(is_custom));
        let resources: Vec<_> =
            resources.filter(|it| it.namespaced || namespace.is_empty()).collect();
        let snapshot = Arc::new(survey.list(session, catalog, &resources).await?);
        let listed = Session { snapshot: Some(snapshot.clone()), ..session.clone() };
        let mut subjects = Vec::new();
        for resource in resources {
            let (id, mut seen) = (resource.id(), BTreeSet::new());
            let items = snapshot.items(&resource.target(namespace, "").path()).iter();
            let items = items.filter(|object| is_subject(&listed, &id, object, &mut seen));
            subjects.extend(
                items.map(|it| (resource.target(meta(it, "namespace"), meta(it, "name")), it)),
            );
        }
        survey.bound(&mut subjects);
        let answers = stream::iter(&subjects)
            .map(|(target, object)| examine(&listed, catalog, target, object));
        let answers: Vec<Answer> = answers.buffered(limits::EXAMINED_AT_ONCE).collect().await;
        let verdicts = subjects.iter().zip(&answers);
        survey.verdicts = verdicts
            .map(|((_, it), answer)| {
                (meta(it, "uid").into(), (answer.health(), answer.summary.clone()))
            })
            .collect();
        let mut answers: Vec<_> = subjects.into_iter().map(|it| it.0).zip(answers).collect();
        if !namespace.is_empty() {
            let own = catalog.named("namespaces")?.target("", namespace);
            match session.find(&own.path()).await {
                Ok(None) => answers.push((
                    own.clone(),
                    deleted(session, &own).await?.blaming("", &own.to_string()),
                )),
                Ok(Some(it)) if objects::is_terminating(&it) => {
                    answers.push((own.clone(), examine(&listed, catalog, &own, &it).await));
                }
                _ => {}
            }
        }
        survey.group(&answers);
        let traced = survey.findings.iter_mut().take(limits::CAUSES_TRACED).map(async |finding| {
            let (target, answer) = &answers[finding.witness];
            let past =
                Inquiry::new(session, catalog, target, limits::RETROSPECT_TIME.1).run(answer).await;
            finding.past = past.reasons.into_iter().chain(past.last_change).collect();
        });
        join_all(traced).await;
        Ok(survey)
    }

    async fn list(
        &mut self,
        session: &Session,
        catalog: &Catalog,
        resources: &[&Resource],
    ) -> anyhow::Result<Snapshot> {
        let nodes = (!self.namespace.is_empty()).then_some("nodes");
        let consulted = CONSULTED
            .into_iter()
            .chain(nodes)
            .chain(["events"])
            .filter_map(|id| catalog.named(id).ok());
        let all: Vec<_> = resources
            .iter()
            .copied()
            .chain(consulted)
            .map(|it| it.target(&self.namespace, ""))
            .collect();
        let read = async |all: &Target| match all.resource.id().as_str() {
            "pods" => Ok(session::items(
                pruned::PODS.read(&session.bytes(&all.path(), "application/json").await?)?,
            )),
            // The first few events of each pod are the bulk, and explain nothing.
            "events" => {
                let usual = "reason!=Scheduled,reason!=Pulled,reason!=Created,reason!=Started";
                session
                    .get(&with_query(&all.path(), &[("fieldSelector", usual)]))
                    .await
                    .map(session::items)
            }
            _ => session.list(&all.path(), &[]).await,
        };
        let lists: Vec<_> =
            stream::iter(&all).map(read).buffered(limits::EXAMINED_AT_ONCE).collect().await;
        let (mut snapshot, mut unread) = (Snapshot::default(), Vec::new());
        for (index, (all, items)) in all.iter().zip(lists).enumerate() {
            match items {
                Ok(items) => snapshot.add(&all.path(), items),
                Err(error) if all.is("pods") || code_of(&error).is_none() => return Err(error),
                Err(_) => unread.extend((index < resources.len()).then(|| all.resource.id())),
            }
        }
        self.is_open = !unread.is_empty();
        self.note("not examined, as they cannot be listed", &unread);
        Ok(snapshot)
    }

    /// Leaves out the pods that are too many, and names them.
    fn bound(&mut self, subjects: &mut Vec<(Target, &Value)>) {
        let (mut pods, mut left) = (0, Vec::new());
        subjects.retain(|(target, _)| {
            pods += usize::from(target.is("pods"));
            let is_kept = pods <= limits::LONE_PODS || !target.is("pods");
            left.extend((!is_kept).then(|| self.label(target)));
            is_kept
        });
        self.is_open |= !left.is_empty();
        self.note("also not ready, but too many to examine", &left);
    }

    fn note(&mut self, text: &str, names: &[String]) {
        self.notes.extend(
            (!names.is_empty())
                .then(|| Reason::new(format!("{text}: {}", objects::some_of(names)))),
        );
    }

    fn label(&self, target: &Target) -> String {
        if self.namespace.is_empty() { target.arguments() } else { target.to_string() }
    }

    fn group(&mut self, answers: &[(Target, Answer)]) {
        let mut findings = BTreeMap::new();
        let [mut passing, mut intended, mut unknown] = [const { Vec::new() }; 3];
        for (witness, (target, answer)) in answers.iter().enumerate() {
            for cause in answer.causes() {
                let finding = findings.entry((&cause.namespace, &cause.key)).or_insert_with(|| {
                    let (namespace, reason) = (cause.namespace.clone(), cause.reason.clone());
                    Finding { namespace, reason, affects: Vec::new(), past: Vec::new(), witness }
                });
                if finding.affects.last().is_none_or(|last| last.path() != target.path()) {
                    finding.affects.push(target.clone());
                }
            }
            match (answer.health(), answer.excuse) {
                (Health::Waiting, Some(Excuse::Passing)) => passing.push(self.label(target)),
                (Health::Waiting, _) => intended.push(self.label(target)),
                (Health::Done, excuse) => {
                    self.has_unknowns |= excuse != Some(Excuse::Intended);
                    unknown.push(self.label(target));
                }
                _ => {}
            }
        }
        self.findings = findings.into_values().collect();
        self.findings.sort_by_key(|it| (std::cmp::Reverse(it.affects.len()), it.witness));
        self.is_open |= !passing.is_empty();
        self.note("starting or ending", &passing);
        self.note("idle or restricted by their settings", &intended);
        self.note("not examined in full", &unknown);
    }

    pub(crate) fn answer(&self) -> Answer {
        let mut answer = match self.findings.len() {
            0 if self.is_open => {
                Answer { verdict: Verdict::NotExamined, ..Answer::fine("shows no fault so far") }
            }
            0 if self.has_unknowns => {
                Answer { verdict: Verdict::NotExamined, ..Answer::fine("shows no fault") }
            }
            0 => Answer::fine("shows no fault"),
            1 => Answer::waiting("has 1 fault", Vec::new()),
            count => Answer::waiting(format!("has {count} faults"), Vec::new()),
        };
        for Finding { namespace, reason, affects, past, .. } in &self.findings {
            let place = if self.namespace.is_empty() && !namespace.is_empty() {
                &format!("in {namespace}: ")
            } else {
                ""
            };
            let affects: Vec<_> = affects
                .iter()
                .map(|it| if place.is_empty() { self.label(it) } else { it.to_string() })
                .collect();
            let details = reason.details.iter().take(limits::DETAILS / 2).cloned();
            let details = details.chain([format!("affects {}", objects::some_of(&affects))]);
            answer.reasons.push(Reason::with(
                format!("{place}{}", reason.text),
                details.chain(past.iter().flat_map(Reason::lines)),
            ));
        }
        answer.reasons.extend(self.notes.iter().cloned());
        answer
    }
}

/// Whether an object is examined by itself. An owner with rules speaks for what it owns.
fn is_subject<'a>(
    session: &Session,
    resource: &str,
    object: &'a Value,
    seen: &mut BTreeSet<[&'a str; 3]>,
) -> bool {
    let owner = objects::controller(object).map(|it| it["kind"].as_str().unwrap_or_default());
    let has_rules = matches!(
        owner,
        Some("Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet" | "CronJob" | "Job")
    );
    match resource {
        "pods" if has_rules && !objects::is_terminating(object) => false,
        "pods" => {
            let (state, health) = pod::state(session, object);
            let group = pod::workload_of(object).map_or(meta(object, "name"), |it| it.1);
            health < Health::Good && seen.insert([meta(object, "namespace"), group, state])
        }
        _ if objects::is_terminating(object) => true,
        "replicasets.apps" | "jobs.batch" => !has_rules,
        "namespaces" => false,
        _ => true,
    }
}
