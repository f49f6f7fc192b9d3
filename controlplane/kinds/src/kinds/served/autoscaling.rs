//! The served kinds of `autoscaling` and `metrics.k8s.io`.

use super::{COMMON, status};
use crate::kind::Kind;
use crate::kinds;
use crate::table;

pub(super) const AUTOSCALER: Kind = Kind {
    group: "autoscaling",
    version: "v2",
    kind: "HorizontalPodAutoscaler",
    plural: "horizontalpodautoscalers",
    singular: "horizontalpodautoscaler",
    short_names: &["hpa"],
    categories: &["all"],
    subresources: &[status("HorizontalPodAutoscaler")],
    storage_prefix: "horizontalpodautoscalers",
    schema: "io.k8s.api.autoscaling.v2.HorizontalPodAutoscaler",
    strategy: &kinds::horizontalpodautoscaler::HorizontalPodAutoscaler,
    columns: table::HORIZONTAL_POD_AUTOSCALER,
    ..COMMON
};

pub(super) const OLDER_AUTOSCALER: Kind = Kind {
    version: "v1",
    schema: "io.k8s.api.autoscaling.v1.HorizontalPodAutoscaler",
    strategy: &kinds::horizontalpodautoscaler::v1::Older,
    ..AUTOSCALER
};

/// Metrics are computed on request and never stored.
pub(super) const NODE_METRICS: Kind = Kind {
    group: "metrics.k8s.io",
    version: "v1beta1",
    kind: "NodeMetrics",
    plural: "nodes",
    namespaced: false,
    verbs: &["get", "list"],
    schema: "io.k8s.metrics.pkg.apis.metrics.v1beta1.NodeMetrics",
    strategy: &kinds::usage::NodeMetrics,
    columns: table::USAGE,
    ..COMMON
};

pub(super) const POD_METRICS: Kind = Kind {
    kind: "PodMetrics",
    plural: "pods",
    namespaced: true,
    schema: "io.k8s.metrics.pkg.apis.metrics.v1beta1.PodMetrics",
    strategy: &kinds::usage::PodMetrics,
    ..NODE_METRICS
};

pub(super) const NODE_METRICS_V1: Kind = Kind {
    version: "v1",
    schema: "io.k8s.metrics.pkg.apis.metrics.v1.NodeMetrics",
    ..NODE_METRICS
};

pub(super) const POD_METRICS_V1: Kind =
    Kind { version: "v1", schema: "io.k8s.metrics.pkg.apis.metrics.v1.PodMetrics", ..POD_METRICS };
