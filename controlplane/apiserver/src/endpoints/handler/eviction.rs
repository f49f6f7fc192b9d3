//! `pods/eviction`: a deletion that is subject to a PodDisruptionBudget. A terminating pod is not
//! checked against it.

use http::StatusCode;
use kijabi_model::codec::Expected;
use serde_json::{Value, json};

use super::budget::{ignores_budget, in_progress, may_evict_unready};
use super::change::{GuaranteedUpdate, Rules};
use super::delete::status_response;
use super::deletion::check_preconditions;
use super::managed::Tracking;
use super::options::{DeleteOptions, WriteOptions};
use super::{Call, Handlers, decode, is_terminating, meta, timestamp};
use crate::base::body::RequestBody;
use crate::base::exchange::Response;
use crate::base::limits::UPDATE_TRIES_MAX;
use crate::base::status::{ApiError, Status};
use crate::security::admission::Operation;

const EVICTION: Expected<'static> = Expected { group: "policy", version: "v1", kind: "Eviction" };

impl Handlers {
    pub(super) async fn create_eviction(
        &self,
        call: &Call,
        body: RequestBody,
    ) -> Result<Response, ApiError> {
        let options = WriteOptions::parse(&call.info.query, "CreateOptions", false)?;
        let mut eviction = decode::read(call, body, EVICTION, options.field_validation).await?;
        decode::match_namespace(call, &mut eviction)?;
        if meta(&eviction, "name") != call.name {
            let text = "name in URL does not match name in Eviction object";
            return Err(ApiError::bad_request(text));
        }
        let attributes = call.attributes(Operation::Create, &call.name, None, options.dry_run);
        let attributes = attributes.with_options(&options.object);
        self.admission().admit(&attributes, &mut eviction).await?;
        self.admission().validate(&attributes, Some(&eviction)).await?;
        let given = eviction.get("deleteOptions").cloned().unwrap_or_default();
        let mut delete = DeleteOptions::from_object(&given)?;
        delete.dry_run |= options.dry_run;
        let options = WriteOptions { dry_run: delete.dry_run, ..options };
        self.evict(call, &delete, &options).await?;
        Ok(status_response(call, StatusCode::CREATED, &Status::success_code(201)))
    }

    async fn evict(
        &self,
        call: &Call,
        delete: &DeleteOptions,
        options: &WriteOptions,
    ) -> Result<(), ApiError> {
        for _ in 0..UPDATE_TRIES_MAX {
            let pod = self.live(call).await?;
            // Checked first, because a retry cannot fix a failed precondition.
            check_preconditions(&call.kind, &pod, delete)?;
            let budget = if ignores_budget(&pod) { None } else { self.budget_of(&pod).await? };
            let name = budget.as_ref().map(|budget| meta(budget, "name").to_owned());
            let is_spared = budget.as_ref().is_some_and(|budget| may_evict_unready(budget, &pod));
            if let Some(name) = name.as_deref().filter(|_| !is_spared) {
                self.take_disruption(call, name, options).await?;
            }
            // A pod that skipped the budget because of its state must still be in that state.
            let is_pending = pod["status"]["phase"] == "Pending" && !is_terminating(&pod);
            let expected = (is_spared || is_pending).then(|| meta(&pod, "resourceVersion"));
            match self.delete_as_target(call, delete, options, expected).await {
                Err(error) if error.reason() == "Conflict" && delete.resource_version.is_none() => {
                    if let Some(name) = name.filter(|_| is_spared) {
                        return Err(in_progress(&name));
                    }
                }
                outcome => return outcome,
            }
        }
        Err(ApiError::modified(call.resource(), &call.name))
    }

    /// Sets `DisruptionTarget` and deletes the pod, only at version `expected` if that is given.
    async fn delete_as_target(
        &self,
        call: &Call,
        delete: &DeleteOptions,
        options: &WriteOptions,
        expected: Option<&str>,
    ) -> Result<(), ApiError> {
        let mut try_update = |pod: &Value| {
            check_preconditions(&call.kind, pod, delete)?;
            match expected {
                Some(version) if version != meta(pod, "resourceVersion") => {
                    Err(ApiError::modified(call.resource(), &call.name))
                }
                _ => Ok(noted(pod)),
            }
        };
        let change = GuaranteedUpdate {
            call,
            options,
            rules: Rules::Own,
            tracking: Tracking::None,
            try_update: &mut try_update,
        };
        let noted = self.change(change).await?.ok_or_else(|| call.not_found())?;
        let mut delete = delete.clone();
        if expected.is_some() || delete.resource_version.is_some() {
            delete.resource_version =
                Some(meta(&noted.into_object(), "resourceVersion").to_owned());
        }
        self.remove(call, &call.name, &delete).await.map(drop)
    }
}

/// Adds the `DisruptionTarget` condition, unless the pod is finished or terminating.
fn noted(pod: &Value) -> Value {
    let phase = pod["status"]["phase"].as_str().unwrap_or_default();
    let mut pod = pod.clone();
    if is_terminating(&pod) || matches!(phase, "Succeeded" | "Failed") {
        return pod;
    }
    let condition = json!({"type": "DisruptionTarget", "status": "True",
        "reason": "EvictionByEvictionAPI", "message": "Eviction API: evicting",
        "lastProbeTime": null, "lastTransitionTime": timestamp()});
    let mut conditions = pod["status"]["conditions"].as_array().cloned().unwrap_or_default();
    conditions.retain(|one| one["type"] != "DisruptionTarget");
    conditions.push(condition);
    pod["status"]["conditions"] = conditions.into();
    pod
}
