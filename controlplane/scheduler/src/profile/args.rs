//! The arguments of all plugins (`pluginConfig`), with kube-scheduler's defaults.

use std::time::Duration;

use k8s_openapi::api::core::v1::{NodeAffinity, TopologySpreadConstraint};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::require;
use crate::limits;

/// The fields of each plugin's arguments. No two plugins share a name, so one struct holds all.
const FIELDS: [(&str, &[&str]); 8] = [
    ("DefaultPreemption", &["minCandidateNodesPercentage", "minCandidateNodesAbsolute"]),
    ("DynamicResources", &["filterTimeout", "bindingTimeout"]),
    ("InterPodAffinity", &["hardPodAffinityWeight", "ignorePreferredTermsOfExistingPods"]),
    ("NodeAffinity", &["addedAffinity"]),
    ("NodeResourcesBalancedAllocation", &["resources"]),
    ("NodeResourcesFit", &["ignoredResources", "ignoredResourceGroups", "scoringStrategy"]),
    ("PodTopologySpread", &["defaultConstraints", "defaultingType"]),
    ("VolumeBinding", &["bindTimeoutSeconds", "shape"]),
];

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PluginConfig {
    name: String,
    args: Map<String, Value>,
}

#[derive(Debug, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Args {
    pub(crate) min_candidate_nodes_percentage: usize,
    pub(crate) min_candidate_nodes_absolute: usize,
    pub(crate) hard_pod_affinity_weight: i64,
    pub(crate) ignore_preferred_terms_of_existing_pods: bool,
    pub(crate) added_affinity: Option<NodeAffinity>,
    #[serde(rename = "resources")]
    pub(crate) balanced_resources: Vec<Weighted>,
    pub(crate) ignored_resources: Vec<String>,
    ignored_resource_groups: Vec<String>,
    pub(crate) scoring_strategy: Scoring,
    pub(crate) default_constraints: Vec<TopologySpreadConstraint>,
    pub(crate) defaulting_type: Defaulting,
    pub(crate) bind_timeout_seconds: u32,
    #[serde(rename = "shape")]
    pub(crate) volume_shape: Vec<Point>,
    binding_timeout: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Weighted {
    pub(crate) name: String,
    /// 0 counts as 1.
    pub(crate) weight: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Scoring {
    pub(crate) r#type: Strategy,
    pub(crate) resources: Vec<Weighted>,
    pub(crate) requested_to_capacity_ratio: Ratio,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq)]
pub(crate) enum Strategy {
    #[default]
    LeastAllocated,
    MostAllocated,
    RequestedToCapacityRatio,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Ratio {
    pub(crate) shape: Vec<Point>,
}

/// Maps a utilization of 0 to 100 to a score of 0 to 10.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Point {
    pub(crate) utilization: i64,
    pub(crate) score: i64,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
pub(crate) enum Defaulting {
    System,
    List,
}

fn cpu_and_memory() -> Vec<Weighted> {
    ["cpu", "memory"].map(|name| Weighted { name: name.to_owned(), weight: 1 }).into()
}

impl Default for Args {
    fn default() -> Self {
        Self {
            min_candidate_nodes_percentage: 10,
            min_candidate_nodes_absolute: limits::PREEMPTION_CANDIDATES_MIN,
            hard_pod_affinity_weight: 1,
            ignore_preferred_terms_of_existing_pods: false,
            added_affinity: None,
            balanced_resources: cpu_and_memory(),
            ignored_resources: Vec::new(),
            ignored_resource_groups: Vec::new(),
            scoring_strategy: Scoring { resources: cpu_and_memory(), ..Scoring::default() },
            default_constraints: Vec::new(),
            defaulting_type: Defaulting::System,
            bind_timeout_seconds: 600,
            volume_shape: Vec::new(),
            binding_timeout: None,
        }
    }
}

impl Args {
    pub(crate) fn merge(configs: &[PluginConfig]) -> Result<Self, String> {
        let mut all = Map::new();
        for PluginConfig { name, args } in configs {
            let known = FIELDS.iter().find(|(plugin, _)| plugin == name);
            let (_, known) = known.ok_or_else(|| format!("no plugin {name:?} takes arguments"))?;
            for (field, value) in
                args.iter().filter(|(field, _)| !["apiVersion", "kind"].contains(&field.as_str()))
            {
                require(
                    known.contains(&field.as_str()),
                    &format!("{name}: unknown field {field:?}"),
                )?;
                let is_new = all.insert(field.clone(), value.clone()).is_none();
                require(is_new, &format!("Duplicate value: {name:?}"))?;
            }
        }
        let mut args: Self = super::decode(&all.into())?;
        for resources in [&mut args.balanced_resources, &mut args.scoring_strategy.resources] {
            if resources.is_empty() {
                *resources = cpu_and_memory();
            }
        }
        args.validate().map(|()| args)
    }

    fn validate(&self) -> Result<(), String> {
        let percent = |field: &str, value: i64| {
            require((0..=100).contains(&value), &format!("{field}: not in valid range [0-100]"))
        };
        percent("hardPodAffinityWeight", self.hard_pod_affinity_weight)?;
        percent("minCandidateNodesPercentage", self.min_candidate_nodes_percentage as i64)?;
        let scoring = &self.scoring_strategy;
        scoring.resources.iter().try_for_each(|one| percent("weight", one.weight))?;
        let shape = &scoring.requested_to_capacity_ratio.shape;
        require(
            scoring.r#type != Strategy::RequestedToCapacityRatio || !shape.is_empty(),
            "shape: at least one point must be specified",
        )?;
        require(
            [shape, &self.volume_shape]
                .iter()
                .all(|it| it.is_sorted_by(|one, next| one.utilization < next.utilization)),
            "shape: utilization must increase",
        )?;
        for point in shape.iter().chain(&self.volume_shape) {
            percent("utilization", point.utilization)?;
            require((0..=10).contains(&point.score), "score: not in valid range [0-10]")?;
        }
        if let Some(text) = &self.binding_timeout {
            kijabi_duration::parse(text).map_err(|why| format!("bindingTimeout: {why}"))?;
        }
        for one in &self.default_constraints {
            require(
                self.defaulting_type == Defaulting::List,
                "defaultingType: must be List when there are defaultConstraints",
            )?;
            require(one.max_skew > 0, "maxSkew: must be greater than 0")?;
            require(!one.topology_key.is_empty(), "topologyKey: Required value")?;
            require(
                one.label_selector.is_none(),
                "labelSelector: Forbidden: it is deduced for each pod",
            )?;
            require(
                ["DoNotSchedule", "ScheduleAnyway"].contains(&one.when_unsatisfiable.as_str()),
                "whenUnsatisfiable: must be DoNotSchedule or ScheduleAnyway",
            )?;
        }
        Ok(())
    }

    /// How long after its allocation a device may take to meet its binding conditions.
    pub(crate) fn binding_timeout(&self) -> Duration {
        let given = self.binding_timeout.as_deref().map(kijabi_duration::parse);
        given.and_then(Result::ok).unwrap_or(Duration::from_secs(600))
    }

    /// Whether NodeResourcesFit ignores this extended resource.
    pub(crate) fn ignores(&self, resource: &str) -> bool {
        resource.split_once('/').is_some_and(|(group, _)| {
            self.ignored_resources.iter().any(|one| one == resource)
                || self.ignored_resource_groups.iter().any(|one| one == group)
        })
    }
}
