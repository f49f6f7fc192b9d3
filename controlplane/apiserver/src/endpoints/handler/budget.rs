//! Checks an eviction against the pod's PodDisruptionBudget.
//!
//! The budget is decremented before the pod is deleted, so two evictions never share one
//! disruption.

use kijabi_model::selector::LabelSelector;
use serde_json::{Value, json};

use super::change::{GuaranteedUpdate, Rules};
use super::managed::Tracking;
use super::options::WriteOptions;
use super::{Call, Handlers, is_terminating, meta, timestamp};
use crate::backend::cache::Selection;
use crate::backend::registry::Registry;
use crate::base::status::{ApiError, GroupResource};

/// The size limit of `status.disruptedPods`.
const DISRUPTED_PODS_MAX: usize = 2_000;
const REFUSED: &str = "Cannot evict pod as it would violate the pod's disruption budget.";
const CAUSE: &str = "DisruptionBudget";
const BUDGETS: GroupResource<'static> =
    GroupResource { group: "policy", resource: "poddisruptionbudget" };

impl Handlers {
    /// The budget that selects `pod`. More than one is an error.
    pub(super) async fn budget_of(&self, pod: &Value) -> Result<Option<Value>, ApiError> {
        let kind = Registry::kind("policy", "v1", "poddisruptionbudgets");
        let kind = kind.ok_or_else(ApiError::unknown_resource)?;
        let cache = self.registry().cache(kind)?;
        cache.wait_latest().await?;
        let selects = |budget: &Value| {
            let selector = LabelSelector::from_object(budget["spec"].get("selector"));
            selector.is_ok_and(|selector| selector.matches_object(pod))
        };
        let all = cache.snapshot(&Selection::all_in(meta(pod, "namespace")))?;
        let all = all.entries.iter().map(|entry| entry.object());
        let mut found = all.filter(selects);
        let budget = found.next();
        if found.next().is_some() {
            let text = "This pod has more than one PodDisruptionBudget, which the eviction \
                subresource does not support.";
            return Err(ApiError::generic(text));
        }
        Ok(budget)
    }

    /// Takes one disruption from the budget, or refuses.
    pub(super) async fn take_disruption(
        &self,
        call: &Call,
        budget: &str,
        options: &WriteOptions,
    ) -> Result<(), ApiError> {
        let kind = Registry::kind("policy", "v1", "poddisruptionbudgets");
        let of_budget = call.about(kind.ok_or_else(ApiError::unknown_resource)?, budget);
        let mut try_update = |budget: &Value| decremented(budget, &call.name, &timestamp());
        let change = GuaranteedUpdate {
            call: &of_budget,
            options,
            rules: Rules::Own,
            tracking: Tracking::None,
            try_update: &mut try_update,
        };
        // A budget that is gone refuses nothing.
        self.change(change).await.map(drop)
    }
}

/// Whether budgets do not apply, because the pod is pending, finished or terminating.
pub(super) fn ignores_budget(pod: &Value) -> bool {
    let phase = pod["status"]["phase"].as_str().unwrap_or_default();
    matches!(phase, "Succeeded" | "Failed" | "Pending") || is_terminating(pod)
}

/// Whether an unready pod may be evicted without decrementing the budget.
pub(super) fn may_evict_unready(budget: &Value, pod: &Value) -> bool {
    let conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    let is_ready = { conditions }.any(|one| one["type"] == "Ready" && one["status"] == "True");
    let count = |field: &str| budget["status"][field].as_i64().unwrap_or(0);
    let always = budget["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow";
    let (healthy, wanted) = (count("currentHealthy"), count("desiredHealthy"));
    !is_ready && (always || (wanted > 0 && healthy >= wanted))
}

/// The refusal of a budget whose status is not up to date.
pub(super) fn in_progress(budget: &str) -> ApiError {
    let why = format!("The disruption budget {budget} is still being processed by the server.");
    ApiError::too_many_requests(REFUSED, 10).with_cause(CAUSE, &why, "")
}

/// Decrements the budget and adds the pod to `disruptedPods`.
fn decremented(budget: &Value, pod: &str, now: &str) -> Result<Value, ApiError> {
    let (name, status) = (meta(budget, "name"), &budget["status"]);
    let count = |field: &str| status[field].as_i64().unwrap_or(0);
    if count("observedGeneration") < budget["metadata"]["generation"].as_i64().unwrap_or(0) {
        return Err(in_progress(name));
    }
    let allowed = count("disruptionsAllowed");
    let forbidden = |why: &str, cause: &str| {
        let cause =
            format!("The disruption budget {name} does not allow evicting pods currently: {cause}");
        ApiError::forbidden(BUDGETS, name, why).with_cause(CAUSE, &cause, "")
    };
    if allowed < 0 {
        let why = "pdb disruptions allowed is negative";
        return Err(forbidden(why, why));
    }
    if status["disruptedPods"].as_object().is_some_and(|all| all.len() > DISRUPTED_PODS_MAX) {
        let why = "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
        return Err(forbidden(why, "too many pending evictions not confirmed by PDB controller"));
    }
    if allowed == 0 {
        return Err(ApiError::too_many_requests(REFUSED, 0).with_cause(
            CAUSE,
            &denial_cause(budget),
            "",
        ));
    }
    let mut budget = budget.clone();
    let status = &mut budget["status"];
    status["disruptionsAllowed"] = (allowed - 1).into();
    status["disruptedPods"][pod] = now.into();
    if allowed == 1 {
        note_exhausted(status, now);
    }
    Ok(budget)
}

fn denial_cause(budget: &Value) -> String {
    let (name, status) = (meta(budget, "name"), &budget["status"]);
    let conditions = status["conditions"].as_array().into_iter().flatten();
    let failed =
        { conditions }.find(|one| one["reason"] == "SyncFailed" && one["status"] == "False");
    if let Some(failed) = failed {
        let message = failed["message"].as_str().unwrap_or_default();
        return format!(
            "The disruption budget {name} does not allow evicting pods currently because it \
             failed sync: {message}"
        );
    }
    let count = |field: &str| status[field].as_i64().unwrap_or(0);
    let (wanted, healthy) = (count("desiredHealthy"), count("currentHealthy"));
    format!("The disruption budget {name} needs {wanted} healthy pods and has {healthy} currently")
}

fn note_exhausted(status: &mut Value, now: &str) {
    let condition = json!({"type": "DisruptionAllowed", "status": "False",
        "reason": "InsufficientPods", "message": "", "lastTransitionTime": now,
        "observedGeneration": status["observedGeneration"]});
    let mut conditions = status["conditions"].as_array().cloned().unwrap_or_default();
    conditions.retain(|one| one["type"] != "DisruptionAllowed");
    conditions.push(condition);
    status["conditions"] = conditions.into();
}
