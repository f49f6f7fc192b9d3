//! Applies one object as k3s does: creates it, merges it with the live one, or replaces that.

use std::io::Read as _;
use std::path::Path;

use anyhow::{Result, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use http::Method;
use kijabi_pki::approval;
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use super::files;
use super::merge::{Schema, outline_of_managed};
use crate::api::{Api, items, text};
use crate::definitions::TRUST_RELEASE;

/// For each Addon that has the object: the outline of its `fields`, and a digest of the `fixed` one.
const APPLIED: &str = "kijabi.io/applied";
/// An object's annotations may have 256 KiB in all.
const RECORD_BYTES_MAX: usize = 128 << 10;
const K3S_RECORD_BYTES_MAX: u64 = 4 << 20;
const ATTEMPTS_MAX: usize = 5;
/// Per kind, the field whose change makes k3s replace the object.
const FIXED: [(&str, &str, &str); 5] = [
    ("apps/v1", "DaemonSet", "/spec/selector"),
    ("apps/v1", "Deployment", "/spec/selector"),
    ("batch/v1", "Job", "/spec/template"),
    ("v1", "Secret", "/type"),
    ("v1", "Service", "/spec/type"),
];
/// The fields of a HelmChart that a definition may have defaults for.
const DEFAULTED: [&str; 3] = ["driver", "failurePolicy", "serverSide"];

pub(super) struct Object<'a> {
    pub(super) api: &'a Api,
    pub(super) file: &'a Path,
    pub(super) path: &'a str,
    pub(super) wanted: Value,
}

pub(crate) fn records(metadata: &Value) -> Map<String, Value> {
    serde_json::from_str(text(&metadata["annotations"][APPLIED])).unwrap_or_default()
}

impl Object<'_> {
    /// Returns the object's UID.
    pub(super) async fn apply(mut self, warnings: &mut Vec<String>) -> Result<String> {
        // If the last of its own labels leaves the file, those of others stay.
        for name in ["annotations", "labels"] {
            match &mut self.wanted["metadata"][name] {
                Value::Object(all) => drop(all.remove(APPLIED)),
                none @ Value::Null => *none = json!({}),
                _ => bail!("metadata.{name} is not a map"),
            }
        }
        let collection = self.path.rsplit_once('/').unwrap_or_default().0;
        let [create, update] =
            [collection, self.path].map(|it| format!("{it}?fieldManager={}", self.manager()));
        let (new, mut why) = (self.recorded(self.wanted.clone()), String::new());
        for _ in 0..ATTEMPTS_MAX {
            warnings.clear();
            let live = self.api.get_whole(self.path).await?;
            let (code, answer) = match &live {
                None => self.api.write(Method::POST, &create, &new, warnings).await?,
                Some(live) => {
                    self.api.write(Method::PUT, &update, &self.merged(live), warnings).await?
                }
            };
            text(&answer["message"]).clone_into(&mut why);
            match (code, live) {
                (200..300, _) => return Ok(text(&answer["metadata"]["uid"]).to_owned()),
                (409, _) => {}
                (422, Some(live)) if self.needs_replacement(&live, &why) => {
                    // Delete the old object only if its name is all that prevents creating the new one.
                    let trial = format!("{create}&dryRun=All");
                    let (code, answer) =
                        self.api.write(Method::POST, &trial, &new, warnings).await?;
                    if code != 409 {
                        bail!("{}", answer["message"].as_str().unwrap_or(&why));
                    }
                    tracing::info!(manifest = %self.file.display(), path = self.path, "replacing an object");
                    self.api
                        .delete(self.path, text(&live["metadata"]["uid"]), "Background")
                        .await?;
                }
                _ => break,
            }
        }
        bail!(why)
    }

    fn manager(&self) -> String {
        format!("kijabi-manifest-{}", files::name(self.file))
    }

    /// The place of the fixed field, and a digest of its wanted value.
    fn fixed(&self) -> Option<(&'static str, String)> {
        let (.., pointer) = FIXED
            .iter()
            .find(|it| self.wanted["apiVersion"] == it.0 && self.wanted["kind"] == it.1)?;
        Some((
            pointer,
            base16ct::lower::encode_string(
                &Sha256::digest(self.wanted.pointer(pointer)?.to_string())[..8],
            ),
        ))
    }

    fn recorded(&self, mut object: Value) -> Value {
        let (mut all, name) = (records(&object["metadata"]), files::name(self.file));
        let fields = Schema::root(&self.wanted).outline(&self.wanted);
        all.insert(name.clone(), json!({"fields": fields, "fixed": self.fixed().map(|it| it.1)}));
        if json!(all).to_string().len() > RECORD_BYTES_MAX {
            all.remove(&name);
        }
        object["metadata"]["annotations"][APPLIED] = json!(all).to_string().into();
        object
    }

    /// What this file last applied, if it ever has: by its record, its managed fields, or k3s' record.
    fn before(&self, live: &Value) -> Option<Value> {
        let (metadata, manager) = (&live["metadata"], self.manager());
        let own = records(metadata).remove(&files::name(self.file)).map(|it| it["fields"].clone());
        let managed = items(&metadata["managedFields"]).iter().find(|it| it["manager"] == manager);
        own.or_else(|| Some(outline_of_managed(&managed?["fieldsV1"]))).or_else(|| {
            files::was_owner_in_k3s(self.file, metadata).then_some(())?;
            let packed = STANDARD_NO_PAD
                .decode(text(&metadata["annotations"]["objectset.rio.cattle.io/applied"]))
                .ok()?;
            let unpacked = flate2::read::GzDecoder::new(&packed[..]).take(K3S_RECORD_BYTES_MAX);
            serde_json::from_reader(std::io::BufReader::new(unpacked)).ok()
        })
    }

    fn merged(&self, live: &Value) -> Value {
        let before = self.before(live).unwrap_or_default();
        let mut merged = Schema::root(&self.wanted).merge(&before, &self.wanted, live);
        if self.wanted["kind"] == "Secret"
            && let Some(Value::Object(data)) = merged.get_mut("data")
        {
            // The API server adds those again that stringData still has.
            data.retain(|key, _| {
                before["stringData"][key].is_null() || !self.wanted["data"][key].is_null()
            });
        }
        // A migration has added the archive of the former chart, which helm would prefer.
        if self.wanted["kind"] == "HelmChart"
            && self.wanted["spec"]["chartContent"].is_null()
            && merged["spec"]["chart"] != live["spec"]["chart"]
            && let Some(Value::Object(spec)) = merged.get_mut("spec")
        {
            spec.remove("chartContent");
        }
        for name in ["resourceVersion", "uid"] {
            merged["metadata"][name] = live["metadata"][name].clone();
        }
        if let Some(status) = live.get("status") {
            merged["status"] = status.clone();
        }
        if self.approves(&merged) {
            // A tenant may have created it, and must not choose what is installed, or when it is deleted.
            if let Some(spec) = merged["spec"].as_object_mut() {
                spec.retain(|name, _| DEFAULTED.contains(&name.as_str()));
                spec.extend(self.wanted["spec"].as_object().cloned().unwrap_or_default());
            }
            merged["metadata"]["ownerReferences"] =
                self.wanted["metadata"]["ownerReferences"].clone();
            merged["metadata"]["annotations"][approval::ANNOTATION] = "true".into();
            let mark = &live["metadata"]["annotations"][approval::ANNOTATION];
            if (mark.is_null() || mark == "false")
                && self.wanted["metadata"]["annotations"][TRUST_RELEASE].is_null()
                && let Some(notes) = merged["metadata"]["annotations"].as_object_mut()
            {
                notes.remove(TRUST_RELEASE);
            }
        }
        self.recorded(merged)
    }

    /// Whether an existing chart becomes an administrator's: because the file says so, or because it
    /// has no mark yet and nothing but the file's spec.
    fn approves(&self, merged: &Value) -> bool {
        let [asked, mark] = [&self.wanted, merged]
            .map(|it| it["metadata"]["annotations"][approval::ANNOTATION].as_str());
        let is_unchanged = merged["spec"].as_object().into_iter().flatten().all(|(name, it)| {
            self.wanted["spec"][name] == *it || DEFAULTED.contains(&name.as_str())
        });
        self.wanted["apiVersion"] == "helm.cattle.io/v1"
            && self.wanted["metadata"]["namespace"] != "kube-system"
            && asked.map_or(mark.is_none() && is_unchanged, |it| it == "true")
    }

    /// Whether the file has changed the fixed field of an object that it applied before.
    fn needs_replacement(&self, live: &Value, refusal: &str) -> bool {
        let Some((pointer, digest)) = self.fixed() else { return false };
        let record = records(&live["metadata"]).remove(&files::name(self.file)).unwrap_or_default();
        self.before(live).is_some()
            && record["fixed"] != digest
            && self.wanted.pointer(pointer) != live.pointer(pointer)
            && (self.wanted["kind"] != "Job" || refusal.contains("spec.template"))
    }
}
