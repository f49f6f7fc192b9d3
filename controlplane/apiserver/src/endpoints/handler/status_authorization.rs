//! Status fields that need permissions beyond the subresource's. These checks are part of
//! validation, so they cannot be disabled like an admission plugin.

use std::collections::BTreeSet;

use jiff::Timestamp;
use kijabi_kinds::gates;
use kijabi_model::equality;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::{Call, Handlers, managed};
use crate::backend::objects::items;
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::security::admission::is_authorized_for_signer;
use crate::security::authz::Authorizer;

const CLOCK_SKEW_SECONDS_MAX: i64 = 300;
const NODE_OF_TOKEN: &str = "authentication.kubernetes.io/node-name";

impl Handlers {
    /// The errors of a status that is valid otherwise.
    pub(super) async fn status_authorization(
        &self,
        call: &Call,
        new: &Value,
        old: &Value,
    ) -> Result<Vec<FieldError>, ApiError> {
        let Some(authorizer) = self.authorizer() else { return Ok(Vec::new()) };
        match (call.kind.group, call.kind.plural) {
            ("certificates.k8s.io", "podcertificaterequests") if new["status"] != old["status"] => {
                Box::pin(certificate(authorizer, call, new)).await
            }
            ("resource.k8s.io", "resourceclaims")
                if gates::is_on("DRAResourceClaimGranularStatusAuthorization", call.level) =>
            {
                Box::pin(claim(authorizer, call, new, old)).await
            }
            _ => Ok(Vec::new()),
        }
    }
}

async fn certificate(
    authorizer: &Authorizer,
    call: &Call,
    request: &Value,
) -> Result<Vec<FieldError>, ApiError> {
    let start = &request["status"]["notBefore"];
    if let Some(Ok(time)) = start.as_str().map(str::parse::<Timestamp>)
        && (time.as_second() - managed::now().as_second()).abs() >= CLOCK_SKEW_SECONDS_MAX
    {
        let detail = "must be set to within 5 minutes of kube-apiserver's current time";
        return Ok(vec![FieldError::invalid("status.notBefore", start, detail)]);
    }
    let signer = request["spec"]["signerName"].as_str().unwrap_or_default();
    if is_authorized_for_signer(authorizer, &call.user, "sign", signer).await? {
        return Ok(Vec::new());
    }
    let detail =
        format!("User {:?} is not permitted to \"sign\" for signer {signer:?}", call.user.name);
    Ok(vec![FieldError::forbidden("spec.signerName", &detail)])
}

/// An allocation needs the scheduler's permission, and a device's status its driver's.
async fn claim(
    authorizer: &Authorizer,
    call: &Call,
    new: &Value,
    old: &Value,
) -> Result<Vec<FieldError>, ApiError> {
    let question = |verb, subresource: &str, namespace: &str, name: &str| RequestInfo {
        verb,
        subresource: subresource.into(),
        namespace: namespace.into(),
        name: name.into(),
        ..call.info.clone()
    };
    let needs = |what: &str, subresource: &str, verbs: &str| {
        format!(
            r#"changing {what} requires resource="resourceclaims/{subresource}", verb="{verbs}" permission"#
        )
    };
    let (verb, mut errors) = (call.info.verb, Vec::new());
    let is_bound = equality::changed(new, old, "status.allocation")
        || equality::changed(new, old, "status.reservedFor");
    if is_bound && !authorizer.allows(&call.user, &question(verb, "binding", "", "")).await? {
        errors.push(FieldError::forbidden(
            "status.allocation",
            &needs("status.allocation or status.reservedFor", "binding", verb),
        ));
    }
    // The devices' status goes with the allocation.
    if new["status"]["allocation"].is_null() {
        return Ok(errors);
    }
    let verbs = if verb == "patch" {
        ["associated-node:patch", "arbitrary-node:patch"]
    } else {
        ["associated-node:update", "arbitrary-node:update"]
    };
    let verbs = &verbs[usize::from(!is_on_its_node(call, &new["status"]["allocation"]))..];
    'drivers: for driver in changed_drivers(new, old) {
        for verb in verbs {
            if authorizer
                .allows(&call.user, &question(verb, "driver", &call.namespace, driver))
                .await?
            {
                continue 'drivers;
            }
        }
        let detail = needs("status.devices", "driver", &format!("[{}]", verbs.join(" ")));
        errors.push(FieldError::forbidden("status.devices", &format!("{detail} for {driver:?}")));
    }
    Ok(errors)
}

fn changed_drivers<'a>(new: &'a Value, old: &'a Value) -> BTreeSet<&'a str> {
    let (new, old) = (items(&new["status"]["devices"]), items(&old["status"]["devices"]));
    let changed = new.iter().chain(old).filter(|it| !(new.contains(it) && old.contains(it)));
    changed.filter_map(|device| device["driver"].as_str()).collect()
}

/// Whether the caller is a pod on the one node that an allocation is for.
fn is_on_its_node(call: &Call, allocation: &Value) -> bool {
    let Some([node]) = call.user.extra.get(NODE_OF_TOKEN).map(Vec::as_slice) else { return false };
    let terms =
        json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}]);
    call.user.service_account().is_some()
        && allocation["nodeSelector"]["nodeSelectorTerms"] == terms
}
