//! Applies one manifest's objects, tracks them in its Addon, and prunes those it no longer has.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use kijabi_client::events::EventType;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::files;
use super::object::Object;
use crate::api::{self, ADDONS, Api, items, path_of, text};

/// The annotation with an [`Inventory`] as JSON.
pub(crate) const OBJECTS: &str = "kijabi.io/objects";

/// The paths of applied objects, by UID.
pub(super) type Inventory = BTreeMap<String, String>;

pub(super) struct Addon<'a> {
    api: &'a Api,
    object: Value,
    pub(super) file: PathBuf,
}

fn inventory(addon: &Value) -> Inventory {
    serde_json::from_str(text(&addon["metadata"]["annotations"][OBJECTS])).unwrap_or_default()
}

impl<'a> Addon<'a> {
    /// The Addon of this file's name, which is created if it is missing.
    pub(super) async fn open(api: &'a Api, file: &Path) -> Result<Self> {
        let new = json!({
            "apiVersion": "k3s.cattle.io/v1", "kind": "Addon",
            "metadata": {"namespace": "kube-system", "name": files::name(file)},
            "spec": {"source": file.to_string_lossy()},
        });
        api.create(&new).await?;
        let object = api.get(&path_of(&new)).await?.context("its Addon was deleted")?;
        Ok(Self { api, object, file: file.to_owned() })
    }

    /// The other file that the Addon was made for, if there is one.
    pub(super) fn other_source(&self) -> Option<&Path> {
        let source = text(&self.object["spec"]["source"]);
        (source != self.file.to_string_lossy()).then_some(Path::new(source))
    }

    /// What this file has applied. The objects of an earlier file of its name are not its to delete.
    pub(super) fn applied(&self) -> Inventory {
        if self.other_source().is_some() { Inventory::new() } else { inventory(&self.object) }
    }

    /// Records a Warning event, and returns `why`.
    pub(super) fn failed(&self, reason: &str, why: anyhow::Error) -> anyhow::Error {
        self.api.note(
            &self.object,
            EventType::Warning,
            reason,
            &format!("{}: {why}", self.file.display()),
        );
        why
    }

    /// Applies all objects, also after one has failed, and returns them.
    pub(super) async fn apply(&mut self, objects: Vec<Value>) -> Result<Inventory> {
        let (mut applied, mut errors, mut groups) = (Inventory::new(), Vec::new(), BTreeMap::new());
        let mut remarks = Vec::new();
        for mut object in objects {
            let title = format!("{} {}", text(&object["kind"]), text(&object["metadata"]["name"]));
            let outcome = async {
                let path = locate(self.api, &mut object, &mut groups).await?;
                let object =
                    Object { api: self.api, file: &self.file, path: &path, wanted: object };
                let mut warnings = Vec::new();
                let uid = object.apply(&mut warnings).await?;
                remarks.extend(warnings.iter().map(|it| format!("{title}: {it}")));
                anyhow::Ok((uid, path))
            };
            match outcome.await {
                Ok(entry) => applied.extend([entry]),
                Err(why) => errors.push(format!("{title}: {why}")),
            }
        }
        if !remarks.is_empty() {
            self.failed("ManifestWarning", anyhow!(remarks.join("; ")));
        }
        let mut both = self.applied();
        both.retain(|_, path| !applied.values().any(|it| it == path));
        both.extend(applied.clone());
        self.record(&both, self.object["spec"]["checksum"].clone()).await?;
        if errors.is_empty() { Ok(applied) } else { Err(anyhow!(errors.join("; "))) }
    }

    /// Deletes the objects that are neither in `kept` nor in another manifest.
    pub(super) async fn prune(&self, kept: &Inventory) -> Result<()> {
        let mut stale = self.applied();
        stale.retain(|uid, _| !kept.contains_key(uid));
        if stale.is_empty() {
            return Ok(());
        }
        let all = self.api.get(ADDONS).await?.context("Addons are not served")?;
        let others = items(&all["items"])
            .iter()
            .filter(|it| it["metadata"]["uid"] != self.object["metadata"]["uid"]);
        let shared: BTreeSet<String> = others.flat_map(|it| inventory(it).into_keys()).collect();
        let mut outcome = Ok(());
        for (uid, path) in stale.iter().filter(|(uid, _)| !shared.contains(*uid)) {
            let live = self.api.get(path).await?.unwrap_or_default();
            if live["metadata"]["labels"]["objectset.rio.cattle.io/prune"] == "false" {
                continue;
            }
            tracing::info!(manifest = %self.file.display(), path, "deleting an object of a manifest");
            outcome = outcome.and(self.api.delete(path, uid, "Background").await);
        }
        outcome
    }

    /// Records that the manifest with this checksum has been applied.
    pub(super) async fn finish(&mut self, kept: &Inventory, checksum: &str) -> Result<()> {
        self.record(kept, checksum.into()).await?;
        let message = format!("Applied {} objects of {}", kept.len(), self.file.display());
        self.api.note(&self.object, EventType::Normal, "AppliedManifest", &message);
        Ok(())
    }

    /// Deletes its objects and itself.
    pub(super) async fn remove(&self) -> Result<()> {
        self.prune(&Inventory::new()).await?;
        self.api
            .delete(&path_of(&self.object), text(&self.object["metadata"]["uid"]), "Background")
            .await
    }

    async fn record(&mut self, objects: &Inventory, checksum: Value) -> Result<()> {
        let patch = json!({
            "metadata": {"annotations": {OBJECTS: json!(objects).to_string()}},
            "spec": {"source": self.file.to_string_lossy(), "checksum": checksum},
        });
        self.object = self.api.merge(&path_of(&self.object), &patch).await?;
        Ok(())
    }
}

pub(super) fn checksum(manifest: &str) -> String {
    base16ct::lower::encode_string(&Sha256::digest(manifest))
}

/// Resolves the object's path and defaults its namespace. `groups` caches discovery documents.
async fn locate(
    api: &Api,
    object: &mut Value,
    groups: &mut BTreeMap<String, Value>,
) -> Result<String> {
    let version = text(&object["apiVersion"]).to_owned();
    if !groups.contains_key(&version) {
        let document = api.get(&api::root(&version)).await?;
        groups.insert(version.clone(), document.unwrap_or_default());
    }
    let mut served = items(&groups[&version]["resources"]).iter();
    let resource =
        served.find(|it| it["kind"] == object["kind"] && !text(&it["name"]).contains('/'));
    let resource = resource.with_context(|| {
        format!("no matches for kind {} in version {version:?}", object["kind"])
    })?;
    let metadata = &mut object["metadata"];
    if resource["namespaced"] != true {
        metadata["namespace"] = "".into();
    } else if metadata["namespace"].is_null() || metadata["namespace"] == "" {
        metadata["namespace"] = "default".into();
    }
    Ok(api::path(
        &version,
        text(&resource["name"]),
        text(&metadata["namespace"]),
        text(&metadata["name"]),
    ))
}
