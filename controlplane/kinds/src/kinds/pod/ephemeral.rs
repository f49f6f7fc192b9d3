//! Updates through `/ephemeralcontainers`. The containers themselves are validated with the rest of
//! the spec.

use kijabi_model::field::FieldError;
use serde_json::Value;

use super::annotations::MIRROR;
use super::check;
use crate::check::only_new;
use crate::kinds::equality::{bump_generation_for, same_at};
use crate::kinds::golang;
use crate::kinds::look::{EditFields, Look};

const LIST: &str = "ephemeralContainers";
const PATH: &str = "spec.ephemeralContainers";

/// Discards every change except those to `ephemeralContainers`.
pub fn prepare_ephemeral(object: &mut Value, old: &Value) {
    let wished = object.child("spec").clone();
    object.copy_field("spec", old);
    object.copy_field("status", old);
    object.child("spec").copy_field(LIST, &wished);
    let before = old.get_or_null("metadata");
    let metadata = object.child("metadata");
    for field in ["annotations", "deletionTimestamp", "finalizers", "labels", "ownerReferences"] {
        metadata.copy_field(field, before);
    }
    bump_generation_for("spec", object, old);
}

/// Whether it is a `kube-proxy` or `coredns` pod, for which the agent starts nothing.
fn has_no_container(pod: &Value) -> bool {
    let [container] = pod.get_or_null("spec").list("containers") else { return false };
    pod.get_or_null("metadata").text("namespace") == "kube-system"
        && container.text("image") == "kijabi:built-in"
}

/// Validates an `/ephemeralcontainers` update.
pub fn validate_ephemeral(object: &Value, old: &Value) -> Vec<FieldError> {
    if old.get_or_null("metadata").get_or_null("annotations").has(MIRROR) {
        let detail = "static pods do not support ephemeral containers";
        return vec![FieldError::forbidden("", detail)];
    }
    if has_no_container(old) {
        let detail = "this pod has no container: it shows a part of the node's kijabi process; \
                      use kubectl logs, or kubectl debug node/NAME";
        return vec![FieldError::forbidden(PATH, detail)];
    }
    let mut errors = only_new(check::pod(object), || check::pod(old));
    let new = object.get_or_null("spec").list(LIST);
    for before in old.get_or_null("spec").list(LIST) {
        let name = before.text("name");
        let detail = match new.iter().find(|one| one.text("name") == name) {
            Some(now) if same_at(old, "spec.ephemeralContainers.*", now, before) => continue,
            Some(now) => {
                let shown = |one| golang::pretty("EphemeralContainer", one);
                let diff = golang::unified(&shown(before), &shown(now));
                format!("existing ephemeral containers {name:?} may not be changed\n{diff}")
            }
            None => format!("existing ephemeral containers {name:?} may not be removed\n"),
        };
        errors.push(FieldError::forbidden(PATH, &detail));
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::pod::defaults;

    fn pod(ephemeral: Value) -> Value {
        let mut pod = json!({"metadata": {"name": "p", "generation": 1}, "spec": {
            "containers": [{"name": "c", "image": "a"}], "ephemeralContainers": ephemeral}});
        defaults::pod(&mut pod);
        pod
    }

    #[test]
    fn containers_are_added_and_never_changed() {
        let one = |image: &str| json!([{"name": "d", "image": image, "targetContainerName": "c"}]);
        let (none, old) = (pod(json!([])), pod(one("a")));
        let mut new = old.clone();
        new["spec"]["containers"][0]["image"] = "other".into();
        prepare_ephemeral(&mut new, &none);
        assert_eq!(new["spec"]["containers"], old["spec"]["containers"]);
        assert_eq!(new["metadata"]["generation"], 2);
        assert_eq!(validate_ephemeral(&new, &none), []);
        let refused = |new: &Value| {
            let errors = validate_ephemeral(new, &old);
            errors.iter().map(ToString::to_string).collect::<Vec<_>>().join(";")
        };
        let text =
            "spec.ephemeralContainers: Forbidden: existing ephemeral containers \"d\" may not be";
        assert_eq!(refused(&none), format!("{text} removed\n"));
        assert!(refused(&pod(one("b"))).starts_with(&format!("{text} changed\n")));
    }
}
