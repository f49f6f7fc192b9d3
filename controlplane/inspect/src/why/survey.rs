//! Surveys a namespace or the cluster: lists each kind once, diagnoses every object, and groups
//! faults by root cause.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use futures::future::join_all;
use futures::{StreamExt as _, stream};
use serde::Serialize;
use serde_json::Value;

use super::change::Bisection;
use super::diagnosis::{Cause, Dependency};
use super::signals::{self, Depth};
use super::snapshot::Snapshot;
use super::{
    Diagnosis, Exemption, Facts, Fetcher, Reason, Verdict, WORKLOADS, deleted, examine, pod,
    pruned, status, webhook,
};
use crate::limits;
use crate::objects::{self, Health, meta};
use crate::resources::{CLAIMS, Catalog, DEFINITIONS, Resource, Target, VOLUMES};
use crate::session::{self, Session, code_of, with_query};

/// In order of precedence: the first affected object describes a cause, and its history is searched.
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
/// Resources that the rules read but do not diagnose.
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
    /// When it began, and the changes around that time.
    pub(crate) past: Vec<Reason>,
    /// Whether something serves no requests because of it.
    pub(crate) outage: bool,
    #[serde(skip)]
    pub(crate) key: String,
    /// The index of the first diagnosis with this cause.
    #[serde(skip)]
    witness: usize,
}

fn as_arguments<S: serde::Serializer>(all: &[Target], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(all.iter().map(Target::arguments))
}

#[derive(Default)]
pub(crate) struct Survey {
    namespace: String,
    /// Outages first, then the widest.
    pub(crate) findings: Vec<Finding>,
    pub(crate) hints: Vec<Finding>,
    /// Whether each source of evidence could be read.
    sources: BTreeMap<&'static str, bool>,
    /// Observations that are not faults, or are uncertain.
    pub(crate) notes: Vec<Reason>,
    /// Colour and summary by UID.
    pub(crate) verdicts: HashMap<String, (Health, String)>,
    /// Whether something could not be listed, or has not settled.
    is_open: bool,
    /// Whether something was not examined in full.
    has_unknowns: bool,
}

impl Survey {
    /// Surveys a namespace, or the cluster if the namespace is empty.
    pub(crate) async fn run(
        session: &Session,
        catalog: &Catalog,
        namespace: &str,
    ) -> anyhow::Result<Self> {
        let mut survey = Self { namespace: namespace.to_owned(), ..Self::default() };

        let known = EXAMINED.iter().filter_map(|id| catalog.named(id).ok());
        let resources = known.chain(catalog.stored().into_iter().filter(|it| it.is_custom()));
        let resources: Vec<_> =
            resources.filter(|it| it.namespaced || namespace.is_empty()).collect();
        let snapshot = Arc::new(survey.list(session, catalog, &resources).await?);
        let mut gatherer = Fetcher::new(session, namespace);
        (gatherer.facts.snapshot, gatherer.facts.is_brief) = (snapshot.clone(), true);
        let mut subjects = Vec::new();
        for resource in resources {
            let (id, mut seen) = (resource.id(), BTreeSet::new());
            let items = snapshot.items(&resource.target(namespace, "").path()).iter();
            let items = items.filter(|object| is_subject(&gatherer.facts, &id, object, &mut seen));
            subjects.extend(items.map(|it| (resource.locate(it), it)));
        }
        survey.bound(&mut subjects);
        let mut diagnoses = survey.examine(&mut gatherer, catalog, subjects).await;
        if !namespace.is_empty() {
            let own = catalog.named("namespaces")?.target("", namespace);
            match session.find(&own.path()).await {
                Ok(None) => diagnoses.push((
                    own.clone(),
                    deleted(session, &own).await?.or_root_cause("", &own.to_string()),
                )),
                Ok(Some(it)) if objects::is_terminating(&it) => {
                    diagnoses.push((own.clone(), examine(session, catalog, &own, &it).await));
                }
                _ => {}
            }
        }
        survey.group(&diagnoses);
        let traced = survey.findings.iter_mut().take(limits::CAUSES_TRACED).map(async |finding| {
            let (target, diagnosis) = &diagnoses[finding.witness];
            let past = Bisection::new(session, catalog, target, limits::BISECT_TIMEOUT.1)
                .run(diagnosis)
                .await;
            finding.past = past.all_reasons().cloned().collect();
        });
        join_all(traced).await;
        Ok(survey)
    }

    /// The diagnoses for the subjects, and for other objects that have signals.
    async fn examine(
        &mut self,
        gatherer: &mut Fetcher<'_>,
        catalog: &Catalog,
        subjects: Vec<(Target, &Value)>,
    ) -> Vec<(Target, Diagnosis)> {
        let mut diagnoses = gatherer
            .run_each(&subjects, |facts, it| status::verdict(facts, catalog, &it.0, it.1))
            .await;
        let busy = gatherer.run(signals::writers::busiest).await;
        self.sources.insert("recent changes", busy.is_some());
        let (busy, known) = (
            busy.unwrap_or_default(),
            subjects.iter().map(|it| it.0.key()).collect::<BTreeSet<_>>(),
        );
        let mut others = gatherer.run(|facts| other_subjects(facts, catalog, &busy)).await;
        others.retain(|it| !known.contains(&it.0.key()));
        diagnoses.extend(
            others
                .iter()
                .map(|it| Diagnosis { needs: [it.0.key()].into(), ..Diagnosis::healthy("exists") }),
        );
        let (mut all, mut sampled, mut left) = (Vec::new(), 0, Vec::new());
        for (target, object) in
            subjects.into_iter().chain(others.iter().map(|it| (it.0.clone(), &it.1)))
        {
            let has_pods = ["replicas", "currentNumberScheduled", "active"]
                .iter()
                .any(|it| object["status"][it].as_i64() > Some(0));
            let runs = target.is("pods") || has_pods && WORKLOADS.iter().any(|it| target.is(it));
            sampled += usize::from(runs);
            let depth = Depth {
                pods: (sampled <= limits::WORKLOADS_SAMPLED).into(),
                history: busy.contains(&target.key()),
            };
            left.extend((runs && depth.pods == 0).then(|| self.label(&target)));
            all.push((target, object, depth));
        }
        self.note("too many to read their logs and configuration", &left);
        let reports = gatherer
            .run_each(&all, |facts, it| signals::of(facts, catalog, &it.0, it.1, it.2))
            .await;
        let reports: HashMap<_, _> = all.iter().map(|it| it.0.key()).zip(reports).collect();
        for ((target, object, _), diagnosis) in all.iter().zip(&mut diagnoses) {
            let needs = if signals::inherits(target) {
                diagnosis.needs.clone()
            } else {
                [target.key()].into()
            };
            signals::apply(diagnosis, target, needs.iter().filter_map(|it| reports.get(it)));
            diagnosis.note_sources(&self.sources);
            self.sources.clone_from(&diagnosis.sources);
            if known.contains(&target.key()) || !diagnosis.is_healthy() {
                self.verdicts.insert(
                    meta(object, "uid").into(),
                    (diagnosis.health(), diagnosis.summary.clone()),
                );
            }
        }
        all.into_iter().map(|it| it.0).zip(diagnoses).collect()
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
            stream::iter(&all).map(read).buffered(limits::CONCURRENCY).collect().await;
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

    /// Drops the pods over the limit, and names them in a note.
    fn bound(&mut self, subjects: &mut Vec<(Target, &Value)>) {
        let (mut pods, mut left) = (0, Vec::new());
        subjects.retain(|(target, _)| {
            pods += usize::from(target.is("pods"));
            let is_kept = pods <= limits::STANDALONE_PODS || !target.is("pods");
            left.extend((!is_kept).then(|| self.label(target)));
            is_kept
        });
        self.is_open |= !left.is_empty();
        self.note("also not ready, but too many to examine", &left);
    }

    fn note(&mut self, text: &str, names: &[String]) {
        self.notes.extend(
            (!names.is_empty())
                .then(|| Reason::new(format!("{text}: {}", objects::abbreviated_list(names)))),
        );
    }

    fn label(&self, target: &Target) -> String {
        if self.namespace.is_empty() { target.arguments() } else { target.to_string() }
    }

    fn group(&mut self, diagnoses: &[(Target, Diagnosis)]) {
        let [mut passing, mut intended, mut unknown] = [const { Vec::new() }; 3];
        for (target, diagnosis) in diagnoses {
            match (diagnosis.health(), diagnosis.exemption) {
                (Health::Done, _) if !diagnosis.hints.is_empty() => self.has_unknowns = true,
                (Health::Waiting, Some(Exemption::Transient)) => passing.push(self.label(target)),
                (Health::Waiting, _) => intended.push(self.label(target)),
                (Health::Done, exemption) => {
                    self.has_unknowns |= exemption != Some(Exemption::Intended);
                    unknown.push(self.label(target));
                }
                _ => {}
            }
        }
        self.findings = findings(diagnoses, |it| it.causes().collect());
        self.hints = findings(diagnoses, |it| it.hints.iter().collect());
        self.is_open |= !passing.is_empty();
        self.note("starting or ending", &passing);
        self.note("idle or restricted by their settings", &intended);
        self.note("not examined in full", &unknown);
    }

    pub(crate) fn diagnosis(&self) -> Diagnosis {
        let mut diagnosis = match self.findings.len() {
            0 if self.is_open => Diagnosis {
                verdict: Verdict::NotExamined,
                ..Diagnosis::healthy("shows no fault so far")
            },
            0 if self.has_unknowns => {
                Diagnosis { verdict: Verdict::NotExamined, ..Diagnosis::healthy("shows no fault") }
            }
            0 => Diagnosis::healthy("shows no fault"),
            1 => Diagnosis::unhealthy("has 1 fault", Vec::new()),
            count => Diagnosis::unhealthy(format!("has {count} faults"), Vec::new()),
        };
        diagnosis.note_sources(&self.sources);
        let all = self
            .findings
            .iter()
            .map(|it| ("", it))
            .chain(self.hints.iter().map(|it| ("hint: ", it)));
        for (mark, Finding { namespace, reason, affects, past, .. }) in all {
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
            let details =
                details.chain([format!("affects {}", objects::abbreviated_list(&affects))]);
            diagnosis.reasons.push(Reason::with(
                format!("{mark}{place}{}", reason.text),
                details.chain(past.iter().flat_map(Reason::lines)),
            ));
        }
        diagnosis.reasons.extend(self.notes.iter().cloned());
        diagnosis
    }
}

/// One finding for all diagnoses with the same cause.
fn findings(
    diagnoses: &[(Target, Diagnosis)],
    causes: fn(&Diagnosis) -> Vec<&Cause>,
) -> Vec<Finding> {
    let mut all = BTreeMap::new();
    for (witness, (target, diagnosis)) in diagnoses.iter().enumerate() {
        for cause in causes(diagnosis) {
            let finding = all.entry((&cause.namespace, &cause.key)).or_insert_with(|| {
                let Cause { namespace, key, reason } = cause.clone();
                Finding {
                    namespace,
                    reason,
                    affects: Vec::new(),
                    past: Vec::new(),
                    outage: false,
                    key,
                    witness,
                }
            });
            finding.outage |= diagnosis.is_outage;
            if finding.affects.last().is_none_or(|last| last.path() != target.path()) {
                finding.affects.push(target.clone());
            }
        }
    }
    let mut all: Vec<_> = all.into_values().collect();
    all.sort_by_key(|it| (!it.outage, std::cmp::Reverse(it.affects.len()), it.witness));
    all
}

/// What has no status to examine, but may have signals: Ready pods without a workload, Helm's
/// records, and objects that are written often.
fn other_subjects(facts: &Facts, catalog: &Catalog, busy: &[Dependency]) -> Vec<(Target, Value)> {
    let pods = facts.snapshot.items(&session::core_path(&facts.scope, "pods", "")).iter();
    let pods = pods.filter(|it| !pod::has_workload(it) && pod::state(facts, it).1 == Health::Good);
    // The logs of the control plane's own pods tell of other objects' faults.
    let pods = pods.filter(|it| pod::workload_of(it).is_none_or(|it| it.0 != "Node"));
    let records = signals::releases::records(facts).unwrap_or_default().iter();
    let written = busy.iter().filter_map(|[resource, namespace, name]| {
        let path = catalog.named(resource).ok()?.target(namespace, name).path();
        Some((resource.as_str(), facts.metadata(&path).ok()??))
    });
    let all = pods
        .take(limits::STANDALONE_PODS + 1)
        .map(|it| ("pods", it))
        .chain(records.map(|it| ("secrets", it)))
        .chain(written);
    all.filter_map(|(resource, it)| Some((catalog.named(resource).ok()?.locate(it), it.clone())))
        .collect()
}

/// Whether an object is diagnosed on its own. An owner with rules covers its dependents.
fn is_subject<'a>(
    facts: &Facts,
    resource: &str,
    object: &'a Value,
    seen: &mut BTreeSet<[&'a str; 3]>,
) -> bool {
    let has_rules = pod::has_workload(object);
    match resource {
        "pods" if has_rules && !objects::is_terminating(object) => false,
        "pods" => {
            let (state, health) = pod::state(facts, object);
            let group = pod::workload_of(object).map_or(meta(object, "name"), |it| it.1);
            health < Health::Good && seen.insert([meta(object, "namespace"), group, state])
        }
        _ if objects::is_terminating(object) => true,
        "replicasets.apps" | "jobs.batch" => !has_rules,
        "namespaces" => false,
        _ => true,
    }
}
