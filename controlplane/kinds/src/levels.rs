//! Defaulting and validation that depend on the API level, other than gated fields.

use kijabi_model::field::FieldError;
use kijabi_model::version::Level;
use serde_json::{Value, json};

use crate::gates::is_on;
use crate::kind::Kind;
use crate::kinds::look::{EditFields as _, Look as _, bump_generation_if};
use crate::kinds::{equality, pod};

const LATE_POD_DEFAULTS: &str = "PodLevelResourcesFixDefaulting";

impl Kind {
    /// The storage prefixes of the kinds whose defaults have grown since [`Level::OLDEST`]. Their
    /// stored objects need [`Kind::default_at`] when they are read; others have all their defaults.
    pub const WITH_NEW_DEFAULTS: &[&str] = &["csidrivers", "csinodes"];

    /// The name suffix of admission objects that an API server loads from files.
    pub const FROM_FILE: &str = ".static.k8s.io";

    fn built_in(&self) -> &str {
        if self.custom.is_some() { "" } else { self.kind }
    }

    /// Fills in all defaults of a level.
    pub fn default_at(&self, object: &mut Value, level: Level) {
        match self.built_in() {
            "Pod" if object["spec"].has("resources") && is_on(LATE_POD_DEFAULTS, level) => {
                let mut given = object["spec"]["resources"].take();
                self.rules().default(object);
                pod::resources::round_up(&mut given);
                object["spec"]["resources"] = given;
                return;
            }
            "CSIDriver" if is_on("VolumeLimitScaling", level) => {
                object.child("spec").default_to("preventPodSchedulingIfMissing", false);
            }
            "CSINode" if level >= Level::new(37) => object.default_to("status", json!({})),
            // Decoding adds it.
            "CSINode" if object.size("status") == 0 => object.drop_field("status"),
            _ => {}
        }
        self.rules().default(object);
    }

    /// Runs after admission and before the strategy prepares a write. `old` is null for a new object.
    pub fn prepare_at(&self, object: &mut Value, old: &Value, subresource: &str, level: Level) {
        match (self.built_in(), subresource) {
            ("Pod", "" | "resize") if is_on(LATE_POD_DEFAULTS, level) => {
                let spec = object.child("spec");
                if !spec.has("resources") {
                    spec.copy_field("resources", &old["spec"]);
                }
                if old.is_null() || subresource == "resize" {
                    pod::defaults::pod_level(spec);
                }
            }
            ("HorizontalPodAutoscaler", "") if is_on("HPAGeneration", level) => {
                // v1 has parts of the spec in annotations.
                let stored = |one: &Value| {
                    let mut one = one.clone();
                    self.rules().to_storage(&mut one);
                    one
                };
                let is_changed =
                    old.is_null() || equality::changed(&stored(object), &stored(old), "spec");
                bump_generation_if(is_changed, object, old);
            }
            _ => {}
        }
    }

    /// Adds to the strategy's errors those that depend on the level.
    pub fn validate_at(
        &self,
        object: &Value,
        old: &Value,
        level: Level,
        errors: &mut Vec<FieldError>,
    ) {
        const PATH: &str = "spec.minReplicas";
        let name = &object["metadata"]["name"];
        if self.group == "admissionregistration.k8s.io"
            && old.is_null()
            && level >= Level::new(37)
            && name.as_str().is_some_and(|it| it.ends_with(Self::FROM_FILE))
        {
            let detail = format!(
                "names ending with {:?} are reserved for static manifest-based configurations and cannot be managed via the API",
                Self::FROM_FILE
            );
            errors.push(FieldError::invalid("metadata.name", name, &detail));
        }
        let is_below_one =
            |one: &Value| one["spec"].int_opt("minReplicas").is_some_and(|it| it < 1);
        if self.built_in() == "HorizontalPodAutoscaler"
            && is_below_one(object)
            && !is_below_one(old)
            && !is_on("HPAScaleToZero", level)
        {
            errors.retain(|error| error.field != PATH);
            let detail = "must be greater than or equal to 1";
            errors.insert(0, FieldError::invalid(PATH, &object["spec"]["minReplicas"], detail));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::by_kind;

    #[test]
    fn a_pods_own_resources_count_injected_containers_from_1_37() {
        let kind = by_kind("", "v1", "Pod").unwrap();
        let container = json!({"resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}});
        for (level, requested, limit) in [(36, "1", Value::Null), (37, "2", json!("4"))] {
            let mut pod = json!({"spec": {"containers": [container], "resources": {"limits": {"memory": "1Gi"}}}});
            kind.default_at(&mut pod, Level::new(level));
            pod["spec"]["containers"].as_array_mut().unwrap().push(container.clone());
            kind.prepare_at(&mut pod, &Value::Null, "", Level::new(level));
            let own = &pod["spec"]["resources"];
            assert_eq!(own["requests"], json!({"cpu": requested, "memory": "1Gi"}));
            assert_eq!(own["limits"]["cpu"], limit);
        }
    }
}
