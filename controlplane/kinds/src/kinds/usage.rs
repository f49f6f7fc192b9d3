//! Table rows for `metrics.k8s.io`, whose objects are computed and never stored.

use std::collections::BTreeMap;

use jiff::Timestamp;
use kijabi_model::quantity::Quantity;
use serde_json::Value;

use super::look::Look;
use super::show;
use crate::strategy::Strategy;

/// The strategy for NodeMetrics.
#[derive(Debug)]
pub(crate) struct NodeMetrics;

/// The strategy for PodMetrics.
#[derive(Debug)]
pub(crate) struct PodMetrics;

impl Strategy for NodeMetrics {
    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        row(object, std::iter::once(object))
    }
}

impl Strategy for PodMetrics {
    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        row(object, object.list("containers").iter())
    }
}

/// The name, CPU, memory and window cells.
fn row<'a>(object: &Value, parts: impl Iterator<Item = &'a Value>) -> Vec<Value> {
    let mut sums: BTreeMap<&str, Quantity> = BTreeMap::new();
    for (name, amount) in parts.flat_map(|part| part.entries("usage")) {
        let Ok(amount) = Quantity::parse(amount.as_str().unwrap_or_default()) else { continue };
        sums.entry(name).and_modify(|sum| *sum = sum.plus(amount)).or_insert(amount);
    }
    let sum = |name: &str| sums.get(name).map_or_else(String::new, ToString::to_string).into();
    vec![show::name(object), sum("cpu"), sum("memory"), object.text("window").into()]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_uses_what_its_containers_use() {
        let pod = json!({"metadata": {"name": "p"}, "window": "15s", "containers": [
            {"name": "a", "usage": {"cpu": "1500000n", "memory": "10Mi"}},
            {"name": "b", "usage": {"cpu": "500000n", "memory": "6Mi"}},
        ]});
        assert_eq!(PodMetrics.row(&pod, Timestamp::UNIX_EPOCH), ["p", "2m", "16Mi", "15s"]);
    }
}
