//! The replica calculator. Pods that are unready or lack metrics are assumed to have the value that
//! changes the replicas least.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kijabi_client::pod_view::PodView;
use kijabi_client::time::millis_between;
use kijabi_model::quantity::Quantity;

use crate::pods::{condition, is_ready, phase_of};

/// For this long after its start, a pod's CPU sample counts only if the pod was ready throughout.
const CPU_INITIALIZATION: Duration = Duration::from_secs(300);
/// A pod that became unready within this time of its start has never been ready.
const INITIAL_READINESS: Duration = Duration::from_secs(30);

/// One pod's sample, in milli-units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PodValue {
    pub(super) milli: i64,
    pub(super) at: Timestamp,
    pub(super) window: Duration,
}

/// By pod name.
pub(super) type PodValues = BTreeMap<String, PodValue>;

/// The deviation from the target that causes no scaling, as a fraction.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Tolerances {
    pub(super) down: f64,
    pub(super) up: f64,
}

impl Tolerances {
    fn contain(self, ratio: f64) -> bool {
        (1.0 - self.down..=1.0 + self.up).contains(&ratio)
    }
}

/// The current state of the scale target.
#[derive(Clone, Copy, Debug)]
pub(super) struct Current<'a> {
    pub(super) replicas: i32,
    pub(super) pods: &'a [Arc<PodView>],
    pub(super) tolerances: Tolerances,
    pub(super) now: Timestamp,
}

#[derive(Clone, Debug)]
pub(super) enum Target {
    /// A percentage, and the pods' requests in milli-units by name.
    Utilization(i32, BTreeMap<String, i64>),
    /// An average over the pods, in thousandths.
    Average(i64),
}

/// The result for one metric.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Proposal {
    pub(super) replicas: i32,
    /// The average over the pods, in thousandths.
    pub(super) milli: i64,
    /// The same in percent of the request.
    pub(super) percent: Option<i32>,
}

/// Pods by whether their samples can be used.
#[derive(Default)]
struct Groups {
    ready: i32,
    /// Pending or still starting.
    unready: BTreeSet<String>,
    /// Without a sample.
    missing: BTreeSet<String>,
}

/// Replicas for a metric with a value for each pod.
pub(super) fn for_pods(
    present: Current<'_>,
    mut values: PodValues,
    metric_target: &Target,
    is_cpu: bool,
) -> Result<Proposal, String> {
    if present.pods.is_empty() {
        return Err("no pods returned by selector while calculating replica count".to_owned());
    }
    let groups = grouped(present, &mut values, is_cpu);
    if values.is_empty() {
        let text = "did not receive metrics for targeted pods (pods might be unready)";
        return Err(text.to_owned());
    }
    let (ratio, found) = metric_target.ratio(&values)?;
    let stay = Proposal { replicas: present.replicas, ..found };
    let waits_for_unready = !groups.unready.is_empty() && ratio > 1.0;
    if !waits_for_unready && groups.missing.is_empty() {
        let replicas = (ratio * f64::from(groups.ready)).ceil() as i32;
        let is_near = present.tolerances.contain(ratio);
        return Ok(if is_near { stay } else { Proposal { replicas, ..found } });
    }
    let mut count_as = |names: &BTreeSet<String>, milli: &dyn Fn(&str) -> i64| {
        for name in names {
            let value = PodValue { milli: milli(name), at: present.now, window: Duration::ZERO };
            values.insert(name.clone(), value);
        }
    };
    if ratio < 1.0 {
        count_as(&groups.missing, &|name| metric_target.when_missing(name));
    } else if ratio > 1.0 {
        count_as(&groups.missing, &|_| 0);
    }
    if waits_for_unready {
        count_as(&groups.unready, &|_| 0);
    }
    let (again, _) = metric_target.ratio(&values)?;
    let turned = (ratio < 1.0 && again > 1.0) || (ratio > 1.0 && again < 1.0);
    if present.tolerances.contain(again) || turned {
        return Ok(stay);
    }
    let replicas = (again * values.len() as f64).ceil() as i32;
    let turned = (again < 1.0 && replicas > present.replicas)
        || (again > 1.0 && replicas < present.replicas);
    Ok(if turned { stay } else { Proposal { replicas, ..found } })
}

/// Replicas for a `Value` target.
pub(super) fn for_total(present: Current<'_>, total: i64, target: i64) -> Result<Proposal, String> {
    let ratio = total as f64 / target as f64;
    let replicas = if present.replicas == 0 {
        ratio.ceil() as i32
    } else if present.tolerances.contain(ratio) {
        present.replicas
    } else {
        if present.pods.is_empty() {
            let text = "unable to calculate ready pods: no pods returned by selector while calculating replica count";
            return Err(text.to_owned());
        }
        let serves = |pod: &&Arc<PodView>| phase_of(pod) == "Running" && is_ready(pod);
        (ratio * present.pods.iter().filter(serves).count() as f64).ceil() as i32
    };
    Ok(Proposal { replicas, milli: total, percent: None })
}

/// Replicas for an `AverageValue` target, given the current `replicas`.
pub(super) fn for_average(
    replicas: i32,
    tolerances: Tolerances,
    total: i64,
    target: i64,
) -> Proposal {
    let (total, target, count) = (total as f64, target as f64, f64::from(replicas));
    let is_near = tolerances.contain(total / (target * count));
    let replicas = if is_near { replicas } else { (total / target).ceil() as i32 };
    Proposal { replicas, milli: (total / count.max(1.0)).ceil() as i64, percent: None }
}

/// Groups the pods, and removes unusable samples from `values`.
fn grouped(present: Current<'_>, values: &mut PodValues, is_cpu: bool) -> Groups {
    let mut groups = Groups::default();
    for pod in present.pods {
        let name = pod.metadata.name.clone().unwrap_or_default();
        if pod.metadata.deletion_timestamp.is_some() || phase_of(pod) == "Failed" {
            values.remove(&name);
        } else if phase_of(pod) == "Pending" {
            values.remove(&name);
            groups.unready.insert(name);
        } else if let Some(value) = values.get(&name) {
            if is_cpu && !is_warmed_up(pod, value, present.now) {
                values.remove(&name);
                groups.unready.insert(name);
            } else {
                groups.ready += 1;
            }
        } else {
            groups.missing.insert(name);
        }
    }
    groups
}

/// Whether a CPU sample was taken after the pod's startup.
fn is_warmed_up(pod: &PodView, value: &PodValue, now: Timestamp) -> bool {
    let started = pod.status.as_ref().and_then(|it| it.start_time.as_ref()).map(|it| it.0);
    let (Some(ready), Some(started)) = (condition(pod, "Ready"), started) else { return false };
    let changed = ready.last_transition_time.as_ref().map_or(started, |it| it.0);
    let within = |from: Timestamp, to: Timestamp, span: Duration| {
        i128::from(millis_between(from, to)) < span.as_millis() as i128
    };
    if within(started, now, CPU_INITIALIZATION) {
        return ready.status != "False" && !within(changed, value.at, value.window);
    }
    ready.status != "False" || !within(started, changed, INITIAL_READINESS)
}

impl Target {
    /// The ratio of usage to target.
    fn ratio(&self, values: &PodValues) -> Result<(f64, Proposal), String> {
        let sum = |values: &mut dyn Iterator<Item = i64>| values.fold(0, i64::saturating_add);
        match self {
            Self::Average(target) => {
                let milli = sum(&mut values.values().map(|it| it.milli)) / values.len() as i64;
                let found = Proposal { milli, ..Proposal::default() };
                Ok((milli as f64 / *target as f64, found))
            }
            Self::Utilization(target, requests) => {
                let known = || values.iter().filter(|(name, _)| requests.contains_key(*name));
                let used = sum(&mut known().map(|(_, it)| it.milli));
                let proposals =
                    sum(&mut known().filter_map(|(name, _)| requests.get(name).copied()));
                if proposals == 0 {
                    return Err("no metrics returned matched known pods".to_owned());
                }
                let percent = i128::from(used) * 100 / i128::from(proposals);
                let percent = percent.clamp(i32::MIN.into(), i32::MAX.into()) as i32;
                let milli = used / known().count() as i64;
                let found = Proposal { milli, percent: Some(percent), replicas: 0 };
                Ok((f64::from(percent) / f64::from(*target), found))
            }
        }
    }

    /// The value assumed for a pod without a sample when scaling down.
    fn when_missing(&self, name: &str) -> i64 {
        match self {
            Self::Average(target) => *target,
            Self::Utilization(target, requests) => {
                let percent = i64::from(*target).max(100);
                requests.get(name).copied().unwrap_or(0).saturating_mul(percent) / 100
            }
        }
    }
}

/// The requests of each pod, or of its `container`, in milli-units by pod name.
pub(super) fn requests(
    pods: &[Arc<PodView>],
    resource: &str,
    container: &str,
) -> Result<BTreeMap<String, i64>, String> {
    let one = |pod: &Arc<PodView>| {
        let name = pod.metadata.name.clone().unwrap_or_default();
        request(pod, &name, resource, container).map(|milli| (name, milli))
    };
    pods.iter().map(one).collect()
}

fn request(pod: &PodView, name: &str, resource: &str, container: &str) -> Result<i64, String> {
    let spec = pod.spec.as_ref();
    let milli = |quantity: &k8s_openapi::apimachinery::pkg::api::resource::Quantity| {
        Quantity::parse(&quantity.0).map_or(0, Quantity::milli)
    };
    let of_pod = spec.and_then(|it| it.resources.as_ref()).and_then(|it| it.requests.as_ref());
    if let Some(request) = of_pod.filter(|_| container.is_empty()).and_then(|it| it.get(resource)) {
        return Ok(milli(request));
    }
    let beside = spec.into_iter().flat_map(|it| it.init_containers.iter().flatten());
    let beside = beside.filter(|it| it.restart_policy.as_deref() == Some("Always"));
    let all = spec.into_iter().flat_map(|it| &*it.containers).chain(beside);
    let mut wanted = all.filter(|it| container.is_empty() || it.name == container).peekable();
    if wanted.peek().is_none() && !container.is_empty() {
        return Err(format!("container {container} not found in Pod {name}"));
    }
    wanted.try_fold(0i64, |sum, it| {
        let requests = it.resources.as_ref().and_then(|it| it.requests.as_ref());
        let request = requests.and_then(|them| them.get(resource)).map(milli);
        let missing =
            || format!("missing request for {resource} in container {} of Pod {name}", it.name);
        Ok(sum.saturating_add(request.ok_or_else(missing)?))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::at;

    /// Pods `p0` and on, in these phases; all began long ago.
    fn pods(phases: &[&str]) -> Vec<Arc<PodView>> {
        let one = |(index, phase): (usize, &&str)| {
            let ready = json!([{"type": "Ready", "status": "True", "lastTransitionTime": at(1)}]);
            let value = json!({"metadata": {"name": format!("p{index}")},
                "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "100m"}}}]},
                "status": {"phase": phase, "startTime": at(0), "conditions": ready}});
            Arc::new(serde_json::from_value(value).unwrap())
        };
        phases.iter().enumerate().map(one).collect()
    }

    fn values(milli: &[i64]) -> PodValues {
        let value = |milli| PodValue { milli, at: at(990), window: Duration::from_secs(15) };
        milli.iter().enumerate().map(|(index, it)| (format!("p{index}"), value(*it))).collect()
    }

    fn cpu(phases: &[&str], milli: &[i64], target: i32) -> Result<(i32, Option<i32>), String> {
        let pods = pods(phases);
        let tolerances = Tolerances { down: 0.1, up: 0.1 };
        let replicas = pods.len() as i32;
        let present = Current { replicas, pods: &pods, tolerances, now: at(1_000) };
        let metric_target = Target::Utilization(target, requests(&pods, "cpu", "")?);
        let found = for_pods(present, values(milli), &metric_target, true)?;
        Ok((found.replicas, found.percent))
    }

    #[test]
    fn replicas_follow_the_share_of_the_requests() {
        const R: &str = "Running";
        for (phases, milli, target, want) in [
            (&[R, R][..], &[100, 100][..], 50, (4, Some(100))),
            (&[R, R], &[52, 52], 50, (2, Some(52))),
            (&[R, R, R], &[10, 10, 10], 50, (1, Some(10))),
            // Pods without metrics count as idle when scaling up.
            (&[R, R], &[150], 50, (3, Some(150))),
            (&[R, R], &[60], 50, (2, Some(60))),
            // And as fully used when scaling down.
            (&[R, R], &[10], 50, (2, Some(10))),
            // A pending pod does not cause a scale-up.
            (&[R, "Pending"], &[90], 50, (2, Some(90))),
            (&[R, "Failed"], &[200], 50, (4, Some(200))),
        ] {
            assert_eq!(cpu(phases, milli, target), Ok(want), "{phases:?} {milli:?}");
        }
    }

    #[test]
    fn missing_metrics_requests_and_containers_are_errors() {
        let missing = "did not receive metrics for targeted pods (pods might be unready)";
        assert_eq!(cpu(&["Pending"], &[], 50).unwrap_err(), missing);
        assert_eq!(
            requests(&pods(&["Running"]), "memory", "").unwrap_err(),
            "missing request for memory in container c of Pod p0"
        );
        assert_eq!(
            requests(&pods(&["Running"]), "cpu", "x").unwrap_err(),
            "container x not found in Pod p0"
        );
    }

    #[test]
    fn replicas_follow_value_and_average_value_targets() {
        let tolerances = Tolerances { down: 0.1, up: 0.1 };
        let pods = pods(&["Running", "Running"]);
        let present = Current { replicas: 2, pods: &pods, tolerances, now: at(1_000) };
        assert_eq!(for_total(present, 3_000, 1_000).unwrap().replicas, 6);
        assert_eq!(
            for_total(Current { replicas: 0, ..present }, 3_000, 1_000).unwrap().replicas,
            3
        );
        let share = for_average(2, tolerances, 3_000, 1_000);
        assert_eq!((share.replicas, share.milli), (3, 1_500));
        assert_eq!(for_average(3, tolerances, 3_050, 1_000).replicas, 3);
    }

    #[test]
    fn cpu_samples_are_ignored_during_pod_initialization() {
        let (pods, value) = (pods(&["Running"]), values(&[900])["p0"]);
        let settled = |pod: &PodView, now| is_warmed_up(pod, &value, at(now));
        assert!(settled(&pods[0], 1_000));
        let mut young = PodView::clone(&pods[0]);
        let status = young.status.as_mut().unwrap();
        status.start_time = Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(900)));
        let condition = &mut status.conditions.as_mut().unwrap()[0];
        let changed = k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(980));
        condition.last_transition_time = Some(changed);
        assert!(!settled(&young, 1_000), "it was measured before it was ready for a whole window");
    }
}
