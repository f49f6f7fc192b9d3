//! Fields behind feature gates that are off in Kubernetes 1.36. A write drops them, unless the stored
//! object uses them already.

use serde_json::Value;

use crate::kind::Kind;
use crate::kinds::look::{EditFields, Look};

/// The fields of each gate within a pod's spec; `*` stands for the items of a list.
const OF_POD_SPECS: &[&[&str]] = &[
    &["containers.*.lifecycle.stopSignal", "initContainers.*.lifecycle.stopSignal"],
    &["volumes.*.projected.sources.*.clusterTrustBundle"],
    &["volumes.*.projected.sources.*.podCertificate"],
    &["schedulingGroup"],
];

impl Kind {
    /// Drops the fields of gates that are off. `old` is null for a new object.
    pub fn drop_disabled_fields(&self, object: &mut Value, old: &Value) {
        if self.custom.is_some() {
            return;
        }
        let (within, gates): (&str, &[&[&str]]) = match self.kind {
            "Pod" => ("spec", OF_POD_SPECS),
            "PodTemplate" => ("template.spec", OF_POD_SPECS),
            "DaemonSet"
            | "Deployment"
            | "Job"
            | "ReplicaSet"
            | "ReplicationController"
            | "StatefulSet" => ("spec.template.spec", OF_POD_SPECS),
            "CronJob" => ("spec.jobTemplate.spec.template.spec", OF_POD_SPECS),
            "Lease" => ("spec", &[&["strategy"], &["preferredHolder"]]),
            "Node" => ("spec", &[&["configSource"]]),
            "CSIDriver" => ("spec", &[&["preventPodSchedulingIfMissing"]]),
            _ => return,
        };
        let Some(part) = within.split('.').try_fold(object, |at, step| at.get_mut(step)) else {
            return;
        };
        let before = within.split('.').fold(old, |at, step| &at[step]);
        for paths in gates {
            if !paths.iter().any(|path| is_set(before, path)) {
                for path in *paths {
                    remove(part, path);
                }
            }
        }
    }
}

fn is_set(value: &Value, path: &str) -> bool {
    match path.split_once('.') {
        Some(("*", rest)) => value.as_array().into_iter().flatten().any(|item| is_set(item, rest)),
        Some((step, rest)) => is_set(&value[step], rest),
        None => !value[path].is_null(),
    }
}

fn remove(value: &mut Value, path: &str) {
    match path.split_once('.') {
        Some(("*", rest)) => {
            for item in value.as_array_mut().into_iter().flatten() {
                remove(item, rest);
            }
        }
        Some((step, rest)) => {
            let Some(inner) = value.get_mut(step).filter(|inner| is_set(inner, rest)) else {
                return;
            };
            remove(inner, rest);
            if step == "lifecycle" && value.size(step) == 0 {
                value.drop_field(step);
            }
        }
        None => value.drop_field(path),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::catalogue::by_kind;

    #[test]
    fn a_disabled_field_stays_only_where_it_is_in_use() {
        let kind = by_kind("apps", "v1", "Deployment").unwrap();
        let with = |container| json!({"spec": {"template": {"spec": {"containers": [container]}}}});
        let (set, unset) = (with(json!({"lifecycle": {"stopSignal": "SIGINT"}})), with(json!({})));
        for (old, wanted) in [(&Value::Null, &unset), (&unset, &unset), (&set, &set)] {
            let mut object = set.clone();
            kind.drop_disabled_fields(&mut object, old);
            assert_eq!(object, *wanted);
        }
    }
}
