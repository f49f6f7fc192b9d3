//! Evaluates `podFailurePolicy`. The first matching rule wins.

use k8s_openapi::api::batch::v1::{PodFailurePolicy, PodFailurePolicyOnExitCodesRequirement};
use kijabi_client::pod_view::{ContainerStatus, PodView};

/// The policy's action for one failed pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// Count it towards `backoffLimit`.
    Counts,
    Ignore,
    FailIndex,
    /// With the message for the Job's condition.
    FailJob(String),
}

pub(crate) fn match_policy(policy: Option<&PodFailurePolicy>, pod: &PodView) -> Failure {
    let rules = policy.map(|policy| policy.rules.as_slice()).unwrap_or_default();
    for (at, rule) in rules.iter().enumerate() {
        let why = match (&rule.on_exit_codes, &rule.on_pod_conditions) {
            (Some(codes), _) => exited(pod, codes).map(|(container, code)| {
                format!("Container {container} for pod {} failed with exit code {code}", name(pod))
            }),
            (None, patterns) => {
                let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_ref());
                let found = conditions.into_iter().flatten().find(|condition| {
                    patterns.iter().flatten().any(|pattern| {
                        pattern.type_ == condition.type_
                            && pattern.status.as_deref().unwrap_or("True") == condition.status
                    })
                });
                found.map(|one| format!("Pod {} has condition {}", name(pod), one.type_))
            }
        };
        let Some(why) = why else { continue };
        match rule.action.as_str() {
            "Ignore" => return Failure::Ignore,
            "FailIndex" => return Failure::FailIndex,
            "Count" => return Failure::Counts,
            "FailJob" => {
                return Failure::FailJob(format!("{why} matching FailJob rule at index {at}"));
            }
            _ => {}
        }
    }
    Failure::Counts
}

fn name(pod: &PodView) -> String {
    kijabi_client::Key::of(pod).to_string()
}

/// The first container whose exit code the rule is about.
fn exited<'a>(
    pod: &'a PodView,
    rule: &PodFailurePolicyOnExitCodesRequirement,
) -> Option<(&'a str, i32)> {
    let status = pod.status.as_ref()?;
    let in_order = [&status.container_statuses, &status.init_container_statuses];
    let ended = |one: &'a ContainerStatus| {
        let code = one.state.as_ref()?.terminated.as_ref()?.exit_code;
        Some((one.name.as_str(), code))
    };
    in_order.into_iter().flatten().flatten().filter_map(ended).find(|(container, code)| {
        let is_listed = rule.values.contains(code);
        *code != 0
            && rule.container_name.as_deref().is_none_or(|name| name == *container)
            && match rule.operator.as_str() {
                "In" => is_listed,
                "NotIn" => !is_listed,
                _ => false,
            }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_first_rule_that_matches_decides() {
        let policy: PodFailurePolicy = serde_json::from_value(json!({"rules": [
            {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
            {"action": "FailJob", "onExitCodes": {"containerName": "main", "operator": "In", "values": [42]}},
            {"action": "FailIndex", "onExitCodes": {"operator": "In", "values": [43]}},
            {"action": "Count", "onExitCodes": {"operator": "NotIn", "values": [1]}},
            {"action": "Ignore", "onExitCodes": {"operator": "In", "values": [1]}}]}))
        .unwrap();
        let message = "Container main for pod default/p failed with exit code 42 matching FailJob rule at index 1";
        for (container, code, disrupted, expected) in [
            ("main", 42, false, Failure::FailJob(message.to_owned())),
            ("main", 42, true, Failure::Ignore),
            ("side", 42, false, Failure::Counts),
            ("side", 43, false, Failure::FailIndex),
            ("main", 1, false, Failure::Ignore),
            ("main", 0, false, Failure::Counts),
        ] {
            let pod: PodView = serde_json::from_value(json!({
                "metadata": {"name": "p", "namespace": "default"},
                "status": {"phase": "Failed",
                    "conditions": [{"type": "DisruptionTarget", "status": if disrupted { "True" } else { "False" }}],
                    "containerStatuses": [{"name": container, "image": "", "imageID": "", "ready": false,
                        "restartCount": 0, "state": {"terminated": {"exitCode": code}}}]}}))
            .unwrap();
            assert_eq!(match_policy(Some(&policy), &pod), expected, "{container} {code}");
            assert_eq!(match_policy(None, &pod), Failure::Counts);
        }
    }
}
