//! A compiled scheduling profile: the plugins' arguments, and how their selection differs from the
//! default. It refers to plugins only by name, because every pod in the snapshot holds its profile.

mod args;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

pub(crate) use self::args::{Args, Defaulting, PluginConfig, Point, Strategy};

/// The `spec.schedulerName` of pods that name none.
pub(crate) const DEFAULT_NAME: &str = "default-scheduler";

/// The plugins and plugin arguments for one scheduler name.
#[derive(Debug)]
pub(crate) struct Profile {
    pub(crate) name: String,
    /// `percentageOfNodesToScore`; 0 adapts to the size of the cluster.
    pub(crate) percentage: usize,
    pub(crate) disabled_filters: Vec<&'static str>,
    /// Overrides the default weights of score plugins. `None` disables one.
    pub(crate) score_weights: BTreeMap<&'static str, Option<i64>>,
    pub(crate) honors_gates: bool,
    pub(crate) preempts: bool,
    pub(crate) args: Args,
}

impl Profile {
    /// kube-scheduler's default profile.
    pub(crate) fn standard() -> Arc<Self> {
        static STANDARD: LazyLock<Arc<Profile>> = LazyLock::new(|| {
            Arc::new(Profile {
                name: DEFAULT_NAME.to_owned(),
                percentage: 0,
                disabled_filters: Vec::new(),
                score_weights: BTreeMap::new(),
                honors_gates: true,
                preempts: true,
                args: Args::default(),
            })
        });
        STANDARD.clone()
    }

    pub(crate) fn filters_with(&self, plugin: &str) -> bool {
        !self.disabled_filters.contains(&plugin)
    }
}

pub(crate) fn require(holds: bool, message: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(message.to_owned()) }
}

/// Reads a part of a configuration. A value of the wrong type is named by its key, which is the last
/// one before the error in the indented text.
pub(crate) fn decode<T: serde::de::DeserializeOwned>(
    value: &serde_json::Value,
) -> Result<T, String> {
    T::deserialize(value).map_err(|error| {
        let (why, text) = (kijabi_common::spelling::explain(error), format!("{value:#}"));
        let line = serde_json::from_str::<T>(&text).err().map_or(0, |it| it.line());
        let keys = text
            .lines()
            .take(line)
            .filter_map(|it| it.trim_start_matches([' ', '"']).split_once("\": "));
        match keys.last() {
            Some((key, _)) if why.starts_with("invalid ") => format!("{key}: {why}"),
            _ => why,
        }
    })
}
