//! Parses a kubelet's `/stats/summary` and computes CPU rates between two scrapes. The first scrape
//! uses the kubelet's own rate.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use serde::Deserialize;

/// The window of the kubelet's own rates.
const OWN_WINDOW: Duration = Duration::from_secs(10);

/// The samples of a node and its containers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Reading {
    pub(super) node: Option<Sample>,
    /// By pod UID and container name.
    pub(super) pods: BTreeMap<String, BTreeMap<String, Sample>>,
}

/// CPU and memory usage at one time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sample {
    /// When it was measured.
    pub(super) at: Timestamp,
    /// The time over which CPU was measured.
    pub(super) window: Duration,
    pub(super) nano_cores: u64,
    /// The working set.
    pub(super) memory_bytes: u64,
    /// Cumulative CPU time.
    cpu_nanos: u64,
}

#[derive(Deserialize)]
struct Summary {
    node: Usage,
    #[serde(default)]
    pods: Vec<Pod>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Pod {
    pod_ref: PodRef,
    #[serde(default)]
    containers: Vec<Container>,
}

#[derive(Deserialize)]
struct PodRef {
    uid: String,
}

#[derive(Deserialize)]
struct Container {
    name: String,
    #[serde(flatten)]
    usage: Usage,
}

#[derive(Deserialize)]
struct Usage {
    cpu: Option<Cpu>,
    memory: Option<Memory>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Cpu {
    time: Timestamp,
    usage_nano_cores: Option<u64>,
    usage_core_nano_seconds: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Memory {
    working_set_bytes: Option<u64>,
}

impl Reading {
    /// `before` is the node's previous reading.
    pub(super) fn parse(text: &[u8], before: Option<&Self>) -> Result<Self, serde_json::Error> {
        let summary: Summary = serde_json::from_slice(text)?;
        let node = summary.node.sample(before.and_then(|it| it.node.as_ref()));
        let pods = summary.pods.into_iter().map(|pod| {
            let before = before.and_then(|it| it.pods.get(&pod.pod_ref.uid));
            let containers = pod.containers.into_iter().filter_map(|it| {
                let sample = it.usage.sample(before.and_then(|them| them.get(&it.name)))?;
                Some((it.name, sample))
            });
            (pod.pod_ref.uid, containers.collect())
        });
        Ok(Self { node, pods: pods.collect() })
    }
}

impl Usage {
    /// `None` if the statistics are incomplete.
    fn sample(&self, before: Option<&Sample>) -> Option<Sample> {
        let cpu = self.cpu.as_ref()?;
        let memory_bytes = self.memory.as_ref()?.working_set_bytes?;
        let cpu_nanos = cpu.usage_core_nano_seconds.unwrap_or_default();
        let since = before.and_then(|before| {
            let window = Duration::try_from(cpu.time.duration_since(before.at)).ok()?;
            let used = u128::from(cpu_nanos.checked_sub(before.cpu_nanos)?);
            let rate = (used * 1_000_000_000).checked_div(window.as_nanos())?;
            Some((u64::try_from(rate).ok()?, window))
        });
        let own = || Some((cpu.usage_nano_cores?, OWN_WINDOW));
        let (nano_cores, window) = since.or_else(own)?;
        Some(Sample { at: cpu.time, window, nano_cores, memory_bytes, cpu_nanos })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn summary(second: i64, nanos: u64, own: Option<u64>) -> Vec<u8> {
        let time = Timestamp::from_second(second).unwrap().to_string();
        let cpu = json!({"time": time, "usageCoreNanoSeconds": nanos, "usageNanoCores": own});
        let usage = json!({"cpu": cpu, "memory": {"time": time, "workingSetBytes": 4096}});
        let mut container = usage.clone();
        container["name"] = "web".into();
        let pod = json!({"podRef": {"name": "p", "namespace": "n", "uid": "u"},
            "containers": [container, {"name": "new"}]});
        json!({"node": usage, "pods": [pod]}).to_string().into_bytes()
    }

    #[test]
    fn the_rate_is_the_one_between_two_readings_if_there_are_two() {
        let first = Reading::parse(&summary(100, 1_000, Some(7)), None).unwrap();
        let node = first.node.unwrap();
        assert_eq!((node.nano_cores, node.window), (7, OWN_WINDOW));
        let second = summary(120, 10_000_001_000, Some(7));
        let second = Reading::parse(&second, Some(&first)).unwrap();
        let web = second.pods["u"]["web"];
        assert_eq!((web.nano_cores, web.window), (500_000_000, Duration::from_secs(20)));
        assert_eq!(second.pods["u"].len(), 1, "a container without figures has none");
        let restarted = Reading::parse(&summary(130, 5, Some(9)), Some(&second)).unwrap();
        assert_eq!(restarted.node.unwrap().nano_cores, 9);
    }

    #[test]
    fn what_cannot_be_read_is_an_error() {
        assert!(Reading::parse(b"<html>", None).is_err());
    }
}
