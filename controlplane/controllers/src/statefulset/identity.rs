//! The stable identity of a StatefulSet's pod: name, ordinal, hostname and labels.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use kijabi_client::pod_view::PodView;
use serde_json::{Value, json};

use super::claims;
use crate::history::POD_LABEL;
use crate::pod_control::pod_of;

const NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
const INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";

/// `None` if the pod's name does not belong to the set.
pub(crate) fn ordinal_of(set: &StatefulSet, pod: &PodView) -> Option<i32> {
    let (parent, number) = pod.metadata.name.as_deref()?.rsplit_once('-')?;
    let is_number = number.bytes().all(|digit| digit.is_ascii_digit());
    (is_number && Some(parent) == set.metadata.name.as_deref())
        .then(|| number.parse().ok())
        .flatten()
}

/// The pod for an ordinal, from the template of `revision`.
pub(crate) fn new_pod(
    set: &StatefulSet,
    template: PodTemplateSpec,
    revision: &str,
    ordinal: i32,
) -> Pod {
    let mut pod = pod_of(set, template);
    let name = format!("{}-{ordinal}", set.metadata.name.as_deref().unwrap_or_default());
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.insert(NAME_LABEL.to_owned(), name.clone());
    labels.insert(INDEX_LABEL.to_owned(), ordinal.to_string());
    labels.insert(POD_LABEL.to_owned(), revision.to_owned());
    pod.metadata.name = Some(name.clone());
    let spec = pod.spec.get_or_insert_default();
    spec.hostname = Some(name);
    spec.subdomain.clone_from(&set.spec.service_name);
    claims::mount(set, ordinal, &mut pod);
    pod
}

/// The name of the revision that a pod was made from.
pub(crate) fn revision_of(pod: &PodView) -> &str {
    let labels = pod.metadata.labels.as_ref();
    labels.and_then(|labels| labels.get(POD_LABEL)).map(String::as_str).unwrap_or_default()
}

/// The merge patch that restores the name and index labels, if the name label is wrong.
pub(crate) fn identity_patch(pod: &PodView) -> Option<Value> {
    let labels = pod.metadata.labels.as_ref();
    let has = labels.and_then(|labels| labels.get(NAME_LABEL));
    let name = pod.metadata.name.as_ref();
    let index = name.and_then(|name| name.rsplit('-').next());
    (has != name).then(|| json!({"metadata": {"labels": {NAME_LABEL: name, INDEX_LABEL: index}}}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinals_are_parsed_from_pod_names() {
        let set: StatefulSet = serde_json::from_value(json!({
            "metadata": {"name": "my-db"}, "spec": {"selector": {}, "template": {}, "serviceName": "db"}}))
        .unwrap();
        let pod = crate::testing::view(&new_pod(&set, PodTemplateSpec::default(), "my-db-h", 12));
        assert_eq!((ordinal_of(&set, &pod), revision_of(&pod)), (Some(12), "my-db-h"));
        assert_eq!(identity_patch(&pod), None);
        let spec = pod.spec.unwrap();
        assert_eq!(
            (spec.hostname.as_deref(), spec.subdomain.as_deref()),
            (Some("my-db-12"), Some("db"))
        );
        for (name, expected) in [
            ("my-db-0", Some(0)),
            ("my-db", None),
            ("my-db-x", None),
            ("my-db-", None),
            ("my-db-+1", None),
            ("db-0", None),
            ("my-db-99999999999", None),
        ] {
            let mut pod = PodView::default();
            pod.metadata.name = Some(name.to_owned());
            assert_eq!(ordinal_of(&set, &pod), expected, "{name}");
            assert!(identity_patch(&pod).is_some());
        }
    }
}
