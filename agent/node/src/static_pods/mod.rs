//! Static pods: pods defined by manifest files on the node. They run without an API server.
//!
//! A static pod's UID is the hash of its manifest, so editing the file replaces the pod.

mod mirror;

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::bail;
use k8s_openapi::api::core::v1::{Pod, Toleration};
use serde_json::Value;
use tokio::sync::watch;

pub(crate) use self::mirror::{Mirrored, publish};
use crate::limits::MANIFEST_BYTES_MAX;
use crate::pod_spec::{all_containers, app_containers, references};
use crate::pod_state::UID_LENGTH;

const HASH: &str = "kubernetes.io/config.hash";

/// The manifest files last read: their text and the last valid pod of each.
#[derive(Default)]
pub(crate) struct Manifests(BTreeMap<PathBuf, (Vec<u8>, Option<Arc<Pod>>)>);

/// Keeps `pods` as `directory` defines them. It may be on a file server that hangs.
pub(crate) async fn follow(
    directory: PathBuf,
    node: String,
    pods: watch::Sender<Option<Vec<Arc<Pod>>>>,
) {
    let mut state = (Manifests::default(), directory, node);
    loop {
        let scan =
            kijabi_common::tasks::blocking(move || (state.0.scan(&state.1, &state.2), state));
        let Ok((found, kept)) = scan.await else { return };
        pods.send_replace(Some(found));
        state = kept;
        tokio::time::sleep(crate::limits::RELIST_EVERY).await;
    }
}

impl Manifests {
    /// The pods that `directory` defines. A file that turns invalid keeps its previous pod.
    pub(crate) fn scan(&mut self, directory: &Path, node: &str) -> Vec<Arc<Pod>> {
        match std::fs::read_dir(directory) {
            Ok(entries) => {
                let visible = entries
                    .flatten()
                    .filter(|it| !it.file_name().to_string_lossy().starts_with('.'));
                let files: Vec<_> = visible.map(|it| it.path()).filter(|it| it.is_file()).collect();
                self.0.retain(|path, _| files.contains(path));
                for path in files {
                    self.read(&path, node);
                }
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => self.0.clear(),
            Err(error) => tracing::debug!(%error, "cannot list the static pod manifests"),
        }
        self.0.values().filter_map(|(_, pod)| pod.clone()).collect()
    }

    fn read(&mut self, path: &Path, node: &str) {
        let mut bytes = Vec::new();
        let read = std::fs::File::open(path)
            .and_then(|it| it.take(MANIFEST_BYTES_MAX).read_to_end(&mut bytes));
        let (known, pod) = self.0.entry(path.to_owned()).or_default();
        if read.is_ok() && *known != bytes {
            match decode(&bytes).and_then(|text| parse(&text, node)) {
                Ok(parsed) => *pod = Some(Arc::new(parsed)),
                Err(error) => {
                    tracing::error!(file = %path.display(), error = error.to_string(), "invalid static pod");
                }
            }
            *known = bytes;
        }
    }
}

fn decode(bytes: &[u8]) -> anyhow::Result<String> {
    if bytes.len() as u64 >= MANIFEST_BYTES_MAX {
        bail!("the file is too large");
    }
    kijabi_common::config_text::decode(bytes).map_err(anyhow::Error::msg)
}

fn parse(text: &str, node: &str) -> anyhow::Result<Pod> {
    let mut value: Value = serde_saphyr::from_str(text)?;
    quote_quantities(&mut value, false);
    let pod: Pod = kijabi_client::json::decode(&value)?;
    validate(&pod)?;
    Ok(bind(pod, node))
}

/// Turns `cpu: 0.5` into the string that a typed pod needs.
fn quote_quantities(value: &mut Value, is_quantity: bool) {
    match value {
        Value::Number(number) if is_quantity => *value = number.to_string().into(),
        Value::Array(items) => items.iter_mut().for_each(|it| quote_quantities(it, false)),
        Value::Object(fields) => {
            for (key, field) in fields {
                let holds = matches!(key.as_str(), "limits" | "requests" | "sizeLimit" | "divisor");
                quote_quantities(field, is_quantity || holds);
            }
        }
        _ => {}
    }
}

/// Checks what the agent relies on. The API server validates the rest on the mirror pod.
fn validate(pod: &Pod) -> anyhow::Result<()> {
    if app_containers(pod).is_empty() {
        bail!("spec.containers: Required value");
    }
    let mut volumes = pod.spec.iter().flat_map(|it| it.volumes.iter().flatten());
    let names = [pod.metadata.name.as_deref().unwrap_or_default()]
        .into_iter()
        .chain(pod.metadata.namespace.as_deref())
        .chain(all_containers(pod).map(|it| it.name.as_str()))
        .chain(volumes.clone().map(|it| it.name.as_str()));
    for name in names {
        let is_plain = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit();
        if !name.starts_with(is_plain) || !name.chars().all(|it| is_plain(it) || "-.".contains(it))
        {
            bail!("{name:?} is not a lowercase RFC 1123 name");
        }
    }
    let mut from_env = all_containers(pod).map(references);
    if from_env.any(|(maps, secrets)| !maps.is_empty() || !secrets.is_empty())
        || pod.spec.as_ref().is_some_and(|it| it.service_account_name.is_some())
        || volumes.any(|it| {
            it.secret.is_some() || it.config_map.is_some() || it.persistent_volume_claim.is_some()
        })
    {
        bail!("static pods may not reference API objects");
    }
    Ok(())
}

/// Gives a manifest its identity on `node`.
fn bind(mut pod: Pod, node: &str) -> Pod {
    pod.status = None;
    let spec = pod.spec.get_or_insert_default();
    spec.node_name = Some(node.to_owned());
    spec.tolerations.get_or_insert_default().push(Toleration {
        operator: Some("Exists".to_owned()),
        effect: Some("NoExecute".to_owned()),
        ..Toleration::default()
    });
    let hash = crate::digest::hex_sha256(serde_json::json!(pod).to_string().as_bytes())
        [..UID_LENGTH]
        .to_owned();
    let given = std::mem::take(&mut pod.metadata);
    let mut annotations = given.annotations.unwrap_or_default();
    annotations.insert(HASH.to_owned(), hash.clone());
    annotations.insert("kubernetes.io/config.source".to_owned(), "file".to_owned());
    pod.metadata.name = given.name.map(|name| format!("{name}-{node}"));
    pod.metadata.namespace = given.namespace.or_else(|| Some("default".to_owned()));
    pod.metadata.labels = given.labels;
    pod.metadata.annotations = Some(annotations);
    pod.metadata.uid = Some(hash);
    pod
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_state::is_static;

    const WEB: &str = "{kind: Pod, metadata: {name: web}, spec: {containers: [
        {name: c, image: one, resources: {limits: {cpu: 0.5}}}]}}";

    #[test]
    fn only_a_valid_change_replaces_the_pod() {
        let directory = tempfile::tempdir().unwrap();
        let mut manifests = Manifests::default();
        let mut scan = |text: &str| {
            std::fs::write(directory.path().join("web.yaml"), text).unwrap();
            manifests.scan(directory.path(), "w1").remove(0)
        };
        let first = scan(WEB);
        assert_eq!(first.metadata.name.as_deref(), Some("web-w1"));
        assert!(is_static(&first));
        assert_eq!(scan(&format!("# A comment.\n{WEB}")), first);
        assert_eq!(scan("{"), first);
        assert_ne!(scan(&WEB.replace("one", "two")).metadata.uid, first.metadata.uid);
    }

    #[test]
    fn unsafe_manifests_are_rejected() {
        for (from, to) in [
            ("name: c", "name: ../c"),
            ("kind: Pod", "kind: Job"),
            ("image: one", "envFrom: [{secretRef: {name: s}}]"),
        ] {
            assert!(parse(&WEB.replace(from, to), "w1").is_err(), "{to}");
        }
    }
}
