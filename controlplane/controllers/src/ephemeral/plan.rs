//! Builds the claim for a generic ephemeral volume.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kijabi_client::Key;
use kijabi_client::pod_view::{PodView, Volume};
use kijabi_client::volumes::is_made_for;
use kube::api::ObjectMeta;

use crate::owner::reference_to;

/// The claim to create, if any; an error if somebody else's claim has its name.
pub(super) fn plan(
    pod: &PodView,
    volume: &Volume,
    find: impl Fn(&Key) -> Option<Arc<PersistentVolumeClaim>>,
) -> Result<Option<PersistentVolumeClaim>, String> {
    if pod.metadata.deletion_timestamp.is_some() {
        return Ok(None);
    }
    let claim = claim_for(pod, volume);
    let key = Key::of(&claim);
    match find(&key) {
        None => Ok(Some(claim)),
        Some(there) if is_made_for(&there, pod) => Ok(None),
        Some(_) => {
            Err(format!("PVC {key} was not created for pod {} (pod is not owner)", Key::of(pod)))
        }
    }
}

pub(super) fn own_volumes(pod: &PodView) -> impl Iterator<Item = &Volume> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter(|volume| volume.ephemeral.is_some())
}

fn claim_for(pod: &PodView, volume: &Volume) -> PersistentVolumeClaim {
    let template = volume.ephemeral.as_ref().and_then(|it| it.volume_claim_template.clone());
    let template = template.unwrap_or_default();
    let of_template = template.metadata.unwrap_or_default();
    PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: volume.claim_name(pod.metadata.name.as_deref().unwrap_or_default()),
            namespace: pod.metadata.namespace.clone(),
            labels: of_template.labels,
            annotations: of_template.annotations,
            owner_references: Some(vec![reference_to(pod)]),
            ..ObjectMeta::default()
        },
        spec: Some(template.spec),
        status: None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_claim_is_named_after_the_pod_and_belongs_to_it() {
        let pod: PodView = serde_json::from_value(json!({
            "metadata": {"namespace": "n", "name": "p", "uid": "u"},
            "spec": {"containers": [], "volumes": [{"name": "plain", "emptyDir": {}},
                {"name": "data", "ephemeral": {"volumeClaimTemplate": {
                    "metadata": {"labels": {"a": "b"}}, "spec": {"storageClassName": "s"}}}}]}}))
        .unwrap();
        let volumes: Vec<_> = own_volumes(&pod).collect();
        assert_eq!(volumes.len(), 1);
        let claim = claim_for(&pod, volumes[0]);
        assert_eq!(claim.metadata.name.as_deref(), Some("p-data"));
        assert!(is_made_for(&claim, &pod));
        assert_eq!(claim.spec.unwrap().storage_class_name.as_deref(), Some("s"));
    }

    /// SYNC-1.
    #[test]
    fn with_a_crash_after_each_creation_every_volume_gets_one_claim() {
        let volumes = ["a", "b"].map(|name| json!({"name": name, "ephemeral": {}}));
        let pod = json!({"metadata": {"namespace": "n", "name": "p", "uid": "u"},
            "spec": {"containers": [], "volumes": volumes}});
        let mut pod: PodView = serde_json::from_value(pod).unwrap();
        let mut claims = std::collections::BTreeMap::new();
        let created = (0..9).map_while(|_| {
            let claim = own_volumes(&pod)
                .find_map(|one| plan(&pod, one, |key| claims.get(key).cloned()).unwrap())?;
            claims.insert(Key::of(&claim), Arc::new(claim.clone()));
            claim.metadata.name
        });
        assert_eq!(created.collect::<Vec<_>>(), ["p-a", "p-b"]);
        pod.metadata.uid = Some("a successor".to_owned());
        let refused = plan(&pod, own_volumes(&pod).next().unwrap(), |key| claims.get(key).cloned());
        assert_eq!(
            refused.unwrap_err(),
            "PVC n/p-a was not created for pod n/p (pod is not owner)"
        );
    }
}
