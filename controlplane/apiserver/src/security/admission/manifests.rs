//! `staticManifestsDir`: webhooks and policies from files. They are in force from the first request,
//! and no client of the API can change them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::{config_text, tasks};
use kijabi_kinds::catalogue;
use kijabi_kinds::kind::Kind;
use kijabi_model::codec::{self, yaml};
use kijabi_model::objectmeta;
use parking_lot::Mutex;
use serde_json::Value;

use super::webhook::GROUP;
use crate::backend::objects::items;
use crate::base::configuration::{BadConfiguration, bad};
use crate::base::system_fields::meta;

const POLL: Duration = Duration::from_secs(2);

/// Receives the objects of a manifest directory.
pub(super) trait ManifestSink: std::fmt::Debug + Send + Sync {
    /// Replaces all objects with these validated ones.
    fn load(&self, objects: &[Value]);
}

/// The manifests of one admission plugin.
#[derive(Debug)]
pub(crate) struct Directory {
    path: PathBuf,
    /// The plugin's kind; that of a policy's bindings begins with it.
    kind: String,
    target: Arc<dyn ManifestSink>,
    in_force: Mutex<BTreeMap<PathBuf, String>>,
}

impl Directory {
    pub(super) fn open(
        path: PathBuf,
        plugin: &str,
        target: Arc<dyn ManifestSink>,
    ) -> Result<Arc<Self>, BadConfiguration> {
        if !path.is_absolute() {
            return Err(bad(&path, &"staticManifestsDir must be an absolute path"));
        }
        let kind = plugin.replace("AdmissionWebhook", "WebhookConfiguration");
        let directory = Self { path, kind, target, in_force: Mutex::default() };
        directory.reload()?;
        Ok(Arc::new(directory))
    }

    /// Reloads on changes. While any file is invalid, all previous objects stay in force.
    pub(crate) async fn follow(self: Arc<Self>) {
        let mut told = None;
        loop {
            tokio::time::sleep(POLL).await;
            let own = self.clone();
            let failure = tasks::blocking(move || own.reload().err()).await.ok().flatten();
            if let Some(error) = failure.as_ref().filter(|_| failure != told) {
                tracing::error!(%error, "keeping the previous admission manifests");
            }
            told = failure;
        }
    }

    fn reload(&self) -> Result<(), BadConfiguration> {
        let (files, mut in_force) = (files(&self.path)?, self.in_force.lock());
        if files == *in_force {
            return Ok(());
        }
        let mut all = BTreeMap::new();
        for (file, text) in &files {
            for (line, document) in yaml::documents(text) {
                let wrong = |why: String| bad(file, &format!("the document at line {line}: {why}"));
                for object in objects(document).map_err(wrong)? {
                    let (kind, object) = self.checked(object).map_err(wrong)?;
                    let name = meta(&object, "name").to_owned();
                    if all.insert((kind, name.clone()), object).is_some() {
                        return Err(wrong(format!("duplicate name {name:?}")));
                    }
                }
            }
        }
        let mut policies = all.values().filter_map(|it| it["spec"]["policyName"].as_str());
        if let Some(name) = policies.find(|it| !all.contains_key(&(&*self.kind, (*it).to_owned())))
        {
            return Err(bad(
                &self.path,
                &format!("a binding names the policy {name:?}, which is not in this directory"),
            ));
        }
        tracing::info!(directory = %self.path.display(), objects = all.len(), "loaded admission manifests");
        self.target.load(&all.into_values().collect::<Vec<_>>());
        *in_force = files;
        Ok(())
    }

    /// The object's kind, and the object with its defaults.
    fn checked(&self, object: Value) -> Result<(&'static str, Value), String> {
        let kind = catalogue::by_kind(GROUP, "v1", object["kind"].as_str().unwrap_or_default());
        let kind = kind.filter(|it| {
            it.kind.starts_with(&self.kind) && object["apiVersion"] == it.api_version()
        });
        let kind = kind.ok_or_else(|| {
            format!(
                "{} of {} is no {} of {GROUP}/v1",
                object["kind"], object["apiVersion"], self.kind
            )
        })?;
        let codec::Decoded { mut object, strict: mut faults } =
            codec::normal(object, kind.schema_type())?;
        kind.rules().default(&mut object);
        let mut errors = objectmeta::validate_create(&object, false, |name, prefix| {
            kind.rules().validate_name(name, prefix)
        });
        errors.extend(kind.rules().validate_create(&object));
        faults.extend(errors.iter().map(ToString::to_string));
        if !meta(&object, "name").ends_with(Kind::FROM_FILE) {
            faults.push(format!("the name must end with {:?}", Kind::FROM_FILE));
        }
        // These would depend on objects that clients can change.
        for field in
            ["paramKind", "paramRef"].into_iter().filter(|it| !object["spec"][it].is_null())
        {
            faults.push(format!("spec.{field} is not supported for static manifests"));
        }
        if items(&object["webhooks"]).iter().any(|it| !it["clientConfig"]["service"].is_null()) {
            faults.push(
                "clientConfig.service is not supported for static manifests; use clientConfig.url"
                    .into(),
            );
        }
        if faults.is_empty() { Ok((kind.kind, object)) } else { Err(faults.join("; ")) }
    }
}

fn files(directory: &Path) -> Result<BTreeMap<PathBuf, String>, BadConfiguration> {
    let mut all = BTreeMap::new();
    for entry in std::fs::read_dir(directory).map_err(|error| bad(directory, &error))? {
        let path = entry.map_err(|error| bad(directory, &error))?.path();
        let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
        if matches!(extension.to_str(), Some("yaml" | "yml" | "json")) && !path.is_dir() {
            let text = config_text::read(&path).map_err(|error| bad(&path, &error))?;
            all.insert(path, text);
        }
    }
    Ok(all)
}

/// The object of a document, the items of a list, or nothing.
fn objects(document: &str) -> Result<Vec<Value>, String> {
    let parsed = yaml::parse(document.as_bytes())?;
    if let Some(duplicates) = parsed.duplicates {
        return Err(duplicates);
    }
    let object = codec::untyped(parsed.node).object;
    let Some(kind) = object["kind"].as_str().and_then(|it| it.strip_suffix("List")) else {
        return Ok(if object.is_null() { Vec::new() } else { vec![object] });
    };
    let mut all = object["items"].as_array().ok_or("a list needs items")?.clone();
    for item in all.iter_mut().filter_map(Value::as_object_mut) {
        item.entry("kind").or_insert(kind.into());
        item.entry("apiVersion").or_insert(object["apiVersion"].clone());
    }
    Ok(all)
}
