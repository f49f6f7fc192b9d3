//! Binding conditions (KEP-5007): devices that their driver has to attach before the pod is bound.

use std::time::Duration;

use k8s_openapi::api::resource::v1::ResourceClaim;
use k8s_openapi::jiff::Timestamp;
use kijabi_client::resource_claims::{allocation_of, devices_of};

use crate::errors::ClaimError;

/// Whether all devices are ready. After an error they never will be, and the claim needs others.
pub(crate) fn is_ready(
    claim: &ResourceClaim,
    timeout: Duration,
    now: Timestamp,
) -> Result<bool, ClaimError> {
    let name = claim.metadata.name.as_deref().unwrap_or_default();
    let statuses = claim.status.as_ref().and_then(|it| it.devices.as_deref()).unwrap_or_default();
    let mut is_ready = true;
    for device in devices_of(claim) {
        let id = (&device.driver, &device.pool, &device.device, &device.share_id);
        let status =
            statuses.iter().find(|it| (&it.driver, &it.pool, &it.device, &it.share_id) == id);
        let conditions = status.and_then(|it| it.conditions.as_deref()).unwrap_or_default();
        let holding =
            |type_: &String| conditions.iter().find(|it| it.type_ == *type_ && it.status == "True");
        if let Some(failure) = device.binding_failure_conditions.iter().flatten().find_map(holding)
        {
            let (reason, message) = (failure.reason.clone(), failure.message.clone());
            return Err(ClaimError::BindingFailed { claim: name.to_owned(), reason, message });
        }
        is_ready &= device.binding_conditions.iter().flatten().all(|it| holding(it).is_some());
    }
    let allocated = allocation_of(claim).and_then(|it| it.allocation_timestamp.as_ref());
    let deadline = allocated.and_then(|at| at.0.checked_add(timeout).ok());
    if !is_ready && deadline.is_some_and(|deadline| now >= deadline) {
        return Err(ClaimError::BindingTimeout(name.to_owned()));
    }
    Ok(is_ready)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_device_becomes_ready_fails_or_times_out() {
        let start = Timestamp::UNIX_EPOCH;
        for (holds, second, expected) in [
            ("Other", 9, Some(false)),
            ("Other", 10, None),
            ("Up", 10, Some(true)),
            ("Down", 0, None),
        ] {
            let result = json!({"device": "d", "bindingConditions": ["Up"], "bindingFailureConditions": ["Down"]});
            let condition = json!({"type": holds, "status": "True", "lastTransitionTime": start});
            let claim = json!({"status": {"devices": [{"device": "d", "conditions": [condition]}],
                "allocation": {"allocationTimestamp": start, "devices": {"results": [result]}}}});
            let now = Timestamp::from_second(second).unwrap();
            let found = is_ready(&from_value(claim).unwrap(), Duration::from_secs(10), now);
            assert_eq!(found.ok(), expected, "{holds} {second}");
        }
    }
}
