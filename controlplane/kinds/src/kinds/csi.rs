//! Strategies for storage.k8s.io/v1 CSIDriver, CSINode and CSIStorageCapacity.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::check;
use super::equality::bump_generation_for;
use super::look::{EditFields, Look, Repeats, same};
use super::pod::resources::amount;
use super::pod::volume_check::driver_name;
use super::show;
use crate::strategy::Strategy;

const NODE_ID_MAX: usize = 256;
const SECONDS_MIN: i64 = 600;
const SECONDS_MAX: i64 = 1 << 32;

/// The strategy for CSIDrivers.
#[derive(Debug)]
pub(crate) struct CsiDriver;

impl Strategy for CsiDriver {
    fn default(&self, object: &mut Value) {
        let spec = object.child("spec");
        spec.default_to("attachRequired", true);
        for field in ["podInfoOnMount", "storageCapacity", "requiresRepublish", "seLinuxMount"] {
            spec.default_to(field, false);
        }
        spec.default_to("fsGroupPolicy", "ReadWriteOnceWithFSType");
        if spec.list("volumeLifecycleModes").is_empty() {
            spec.put("volumeLifecycleModes", json!(["Persistent"]));
        }
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        bump_generation_for("spec", object, old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let spec = object.get_or_null("spec");
        let policies = ["File", "None", "ReadWriteOnceWithFSType"];
        let policy = spec.text("fsGroupPolicy");
        let mut errors = check::one_of("spec.fsGroupPolicy", policy, &policies);
        errors.extend(validate_token_requests(spec.list("tokenRequests")));
        for mode in spec.list("volumeLifecycleModes") {
            let modes = ["Persistent", "Ephemeral"];
            let mode = mode.as_str().unwrap_or_default();
            errors.extend(check::one_of("spec.volumeLifecycleModes", mode, &modes));
        }
        let period = "nodeAllocatableUpdatePeriodSeconds";
        if spec.int_opt(period).is_some_and(|seconds| seconds < 10) {
            let detail = "must be greater than or equal to 10 seconds";
            errors.push(FieldError::invalid(format!("spec.{period}"), &spec[period], detail));
        }
        let secrets = "serviceAccountTokenInSecrets";
        if spec.has(secrets) && spec.list("tokenRequests").is_empty() {
            let detail = "serviceAccountTokenInSecrets is set but no tokenRequests are specified";
            errors.push(FieldError::invalid(format!("spec.{secrets}"), &spec[secrets], detail));
        }
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate_create(object);
        let of = |object: &Value, field: &str| object["spec"][field].clone();
        // The first path is misspelt as in Kubernetes.
        for (field, path) in [
            ("attachRequired", "spec.attachedRequired"),
            ("volumeLifecycleModes", "spec.volumeLifecycleModes"),
        ] {
            errors.extend(check::immutable(path, &of(object, field), &of(old, field)));
        }
        errors
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let spec = object.get_or_null("spec");
        let requests = spec.get_or_null("tokenRequests");
        let is_new = old.is_none_or(|old| !same(requests, &old["spec"]["tokenRequests"]));
        let is_open =
            !spec.list("tokenRequests").is_empty() && !spec.has("serviceAccountTokenInSecrets");
        let text = "spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, set \
                    to true to prevent possible logging of tokens in volume attributes";
        (is_new && is_open).then(|| text.to_owned()).into_iter().collect()
    }

    fn may_update_unconditionally(&self) -> bool {
        false
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = object.get_or_null("spec");
        let joined = |list: &str, of: fn(&Value) -> &str| {
            spec.list(list).iter().map(of).collect::<Vec<_>>().join(",")
        };
        let modes = joined("volumeLifecycleModes", |mode| mode.as_str().unwrap_or_default());
        let audiences = joined("tokenRequests", |request| request.text("audience"));
        let audiences = if spec.has("tokenRequests") { audiences } else { "<unset>".into() };
        vec![
            show::name(object),
            (!spec.has("attachRequired") || spec.flag("attachRequired")).into(),
            spec.flag("podInfoOnMount").into(),
            spec.flag("storageCapacity").into(),
            audiences.into(),
            spec.flag("requiresRepublish").into(),
            show::or(&modes, show::NONE).into(),
            show::age(object, now),
        ]
    }
}

fn validate_token_requests(requests: &[Value]) -> Vec<FieldError> {
    let repeats = Repeats::by(requests, "audience");
    let mut errors = Vec::new();
    for (index, request) in requests.iter().enumerate() {
        let path = format!("spec.tokenRequests[{index}]");
        if repeats.at(index) {
            let audience = request.text("audience").into();
            errors.push(FieldError::duplicate(format!("{path}.audience"), &audience));
            continue;
        }
        let at = format!("{path}.expirationSeconds");
        let detail = match request.int_opt("expirationSeconds") {
            Some(seconds) if seconds < SECONDS_MIN => {
                "may not specify a duration less than 10 minutes"
            }
            Some(seconds) if seconds > SECONDS_MAX => {
                "may not specify a duration larger than 2^32 seconds"
            }
            _ => continue,
        };
        errors.push(FieldError::invalid(at, &request["expirationSeconds"], detail));
    }
    errors
}

/// The strategy for CSINodes.
#[derive(Debug)]
pub(crate) struct CsiNode;

impl Strategy for CsiNode {
    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let drivers = object.get_or_null("spec").list("drivers");
        let repeats = Repeats::by(drivers, "name");
        let mut errors = Vec::new();
        for (index, driver) in drivers.iter().enumerate() {
            let path = format!("spec.drivers[{index}]");
            errors.extend(driver_name(driver.text("name"), &format!("{path}.name")));
            let (id, at) = (driver.text("nodeID"), format!("{path}.nodeID"));
            if id.is_empty() {
                errors.push(FieldError::required(at, ""));
            } else if id.len() > NODE_ID_MAX {
                let detail = format!("must be {NODE_ID_MAX} characters or less");
                errors.push(check::invalid(at, id, &detail));
            }
            let count = driver.get_or_null("allocatable").get_or_null("count");
            errors.extend(check::not_negative(&format!("{path}.allocatable.count"), count));
            if repeats.at(index) {
                let name = driver.text("name").into();
                errors.push(FieldError::duplicate(format!("{path}.name"), &name));
            }
            let keys = driver.list("topologyKeys");
            let again = Repeats::of(keys, ToString::to_string);
            for (index, key) in keys.iter().enumerate() {
                let text = key.as_str().unwrap_or_default();
                if text.is_empty() {
                    errors.push(FieldError::required(path.clone(), ""));
                }
                if again.at(index) {
                    errors.push(FieldError::duplicate(path.clone(), key));
                }
                errors.extend(check::qualified_name(&path, text));
            }
        }
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate_create(object);
        let new = object.get_or_null("spec").list("drivers");
        for before in old.get_or_null("spec").list("drivers") {
            for after in new.iter().filter(|one| one.text("name") == before.text("name")) {
                let (mut before, mut after) = (before.clone(), after.clone());
                before.drop_field("allocatable");
                after.drop_field("allocatable");
                errors.extend(check::immutable("spec.drivers", &after, &before));
            }
        }
        errors
    }

    fn may_update_unconditionally(&self) -> bool {
        false
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let drivers = object.get_or_null("spec").list("drivers").len();
        vec![show::name(object), drivers.into(), show::age(object, now)]
    }
}

/// The strategy for CSIStorageCapacities.
#[derive(Debug)]
pub(crate) struct CsiStorageCapacity;

impl Strategy for CsiStorageCapacity {
    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = check::label_selector("nodeTopology", object.get_or_null("nodeTopology"));
        errors.extend(check::dns_subdomain("storageClassName", object.text("storageClassName")));
        if amount(object.get_or_null("capacity")).is_some_and(|amount| amount.sign() < 0) {
            let capacity = object.get_or_null("capacity");
            errors.push(FieldError::invalid("capacity", capacity, check::NOT_NEGATIVE));
        }
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate_create(object);
        for field in ["nodeTopology", "storageClassName"] {
            let (new, old) = (object.get_or_null(field), old.get_or_null(field));
            errors.extend(check::immutable(field, new, old));
        }
        errors
    }

    fn may_update_unconditionally(&self) -> bool {
        false
    }

    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        vec![
            show::name(object),
            object.text("storageClassName").into(),
            show::or(object.text("capacity"), "<unset>").into(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::shown;

    #[test]
    fn drivers() {
        let mut driver = json!({"metadata": {"name": "d"}});
        CsiDriver.default(&mut driver);
        assert_eq!(CsiDriver.validate_create(&driver), []);
        let mut other = driver.clone();
        other["spec"]["attachRequired"] = false.into();
        other["spec"]["tokenRequests"] = json!([{"audience": "a", "expirationSeconds": 1}]);
        assert_eq!(
            shown(&CsiDriver.validate_update(&other, &driver)),
            [
                "spec.tokenRequests[0].expirationSeconds: Invalid value: 1: may not specify a duration less than 10 minutes",
                "spec.attachedRequired: Invalid value: false: field is immutable",
            ]
        );
    }

    #[test]
    fn nodes_keep_their_drivers_ids() {
        let node = |id: &str, count: i64| {
            json!({"spec": {"drivers": [
                {"name": "d", "nodeID": id, "allocatable": {"count": count}}]}})
        };
        assert_eq!(CsiNode.validate_update(&node("a", 1), &node("a", 2)), []);
        assert_eq!(CsiNode.validate_update(&node("b", 1), &node("a", 1)).len(), 1);
        assert_eq!(
            shown(&CsiNode.validate_create(&node("", -1))),
            [
                "spec.drivers[0].nodeID: Required value",
                "spec.drivers[0].allocatable.count: Invalid value: -1: must be greater than or equal to 0",
            ]
        );
    }
}
