//! The served kinds of `apps`, `batch` and `policy`.

use super::{COMMON, SCALE, status};
use crate::kind::Kind;
use crate::kinds;
use crate::table;

pub(super) const CONTROLLER_REVISION: Kind = Kind {
    group: "apps",
    kind: "ControllerRevision",
    plural: "controllerrevisions",
    singular: "controllerrevision",
    storage_prefix: "controllerrevisions",
    schema: "io.k8s.api.apps.v1.ControllerRevision",
    strategy: &kinds::controllerrevision::ControllerRevision,
    columns: table::CONTROLLER_REVISION,
    ..COMMON
};

pub(super) const DAEMON_SET: Kind = Kind {
    group: "apps",
    kind: "DaemonSet",
    plural: "daemonsets",
    singular: "daemonset",
    short_names: &["ds"],
    categories: &["all"],
    subresources: &[status("DaemonSet")],
    storage_prefix: "daemonsets",
    schema: "io.k8s.api.apps.v1.DaemonSet",
    strategy: &kinds::daemonset::DaemonSet,
    columns: table::DAEMON_SET,
    ..COMMON
};

pub(super) const DEPLOYMENT: Kind = Kind {
    group: "apps",
    kind: "Deployment",
    plural: "deployments",
    singular: "deployment",
    short_names: &["deploy"],
    categories: &["all"],
    subresources: &[SCALE, status("Deployment")],
    storage_prefix: "deployments",
    schema: "io.k8s.api.apps.v1.Deployment",
    strategy: &kinds::deployment::Deployment,
    columns: table::DEPLOYMENT,
    ..COMMON
};

pub(super) const REPLICA_SET: Kind = Kind {
    group: "apps",
    kind: "ReplicaSet",
    plural: "replicasets",
    singular: "replicaset",
    short_names: &["rs"],
    categories: &["all"],
    subresources: &[SCALE, status("ReplicaSet")],
    storage_prefix: "replicasets",
    schema: "io.k8s.api.apps.v1.ReplicaSet",
    strategy: &kinds::replicaset::ReplicaSet,
    columns: table::REPLICA_SET,
    ..COMMON
};

pub(super) const STATEFUL_SET: Kind = Kind {
    group: "apps",
    kind: "StatefulSet",
    plural: "statefulsets",
    singular: "statefulset",
    short_names: &["sts"],
    categories: &["all"],
    subresources: &[SCALE, status("StatefulSet")],
    storage_prefix: "statefulsets",
    schema: "io.k8s.api.apps.v1.StatefulSet",
    strategy: &kinds::statefulset::StatefulSet,
    columns: table::STATEFUL_SET,
    ..COMMON
};

pub(super) const CRON_JOB: Kind = Kind {
    group: "batch",
    kind: "CronJob",
    plural: "cronjobs",
    singular: "cronjob",
    short_names: &["cj"],
    categories: &["all"],
    subresources: &[status("CronJob")],
    storage_prefix: "cronjobs",
    schema: "io.k8s.api.batch.v1.CronJob",
    strategy: &kinds::cronjob::CronJob,
    columns: table::CRON_JOB,
    ..COMMON
};

pub(super) const JOB: Kind = Kind {
    group: "batch",
    kind: "Job",
    plural: "jobs",
    singular: "job",
    categories: &["all"],
    subresources: &[status("Job")],
    storage_prefix: "jobs",
    schema: "io.k8s.api.batch.v1.Job",
    strategy: &kinds::job::Job,
    columns: table::JOB,
    ..COMMON
};

pub(super) const POD_DISRUPTION_BUDGET: Kind = Kind {
    group: "policy",
    kind: "PodDisruptionBudget",
    plural: "poddisruptionbudgets",
    singular: "poddisruptionbudget",
    short_names: &["pdb"],
    subresources: &[status("PodDisruptionBudget")],
    storage_prefix: "poddisruptionbudgets",
    schema: "io.k8s.api.policy.v1.PodDisruptionBudget",
    strategy: &kinds::poddisruptionbudget::PodDisruptionBudget,
    columns: table::POD_DISRUPTION_BUDGET,
    ..COMMON
};
