//! Plans how PersistentVolumeClaims keep or regain their volumes.
//!
//! Before any other write, a volume is set to `Retain` and pre-bound by a `claimRef` without a UID.
//! It then binds to the next claim of that name, whether `undo` or a controller creates it.

use anyhow::{Context as _, bail};
use jiff::Timestamp;
use kijabi_client::volumes::{PROVISIONED_BY, STORAGE_PROVISIONER};
use kijabi_model::look::Look as _;
use kijabi_model::pod_resources::amount;
use kijabi_model::well_known::LOCAL_PATH;
use serde_json::{Value, json};

use super::Planner;
use super::earlier::{Earlier, replicas};
use super::facts::View;
use super::ownership::{self, Link};
use super::plan::{AUTOSCALERS, Write};
use crate::desired::{differs, has_ended, is_generated, is_unfinished};
use crate::history_api::Filter;
use crate::objects::{self, is_terminating, meta};
use crate::resources::{CLAIMS, DEFINITIONS, Target, VOLUMES};
use crate::session::{code_of, core_path};
use crate::{limits, suggested, trash, yaml_lines};

pub(crate) const POLICY: &str = "persistentVolumeReclaimPolicy";
pub(super) const RETENTION: &str = "persistentVolumeClaimRetentionPolicy";

/// The write that keeps a volume's data.
pub(crate) struct Rescue {
    pub(crate) target: Target,
    pub(crate) shown: Value,
    /// The claim for which it is reserved.
    claim: Option<Target>,
}

impl Rescue {
    pub(crate) fn applied_to(&self, volume: &Value) -> Value {
        let mut volume = volume.clone();
        volume["spec"][POLICY] = "Retain".into();
        if let Some(Target { namespace, name, .. }) = &self.claim {
            volume["spec"]["claimRef"] = json!({
                "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": namespace, "name": name,
            });
        }
        volume
    }

    pub(crate) fn text(&self) -> String {
        let reserved = self.claim.as_ref().map(|claim| format!(" and reserved for {claim}"));
        format!("set to Retain{}", reserved.unwrap_or_default())
    }
}

/// The current state of a claim's former volume.
enum VolumeState {
    Kept(Value),
    Trashed(Box<trash::Item>),
    /// Its object was deleted under the policy `Retain`, so its data may still be there.
    Deleted,
    /// The user may not read volumes.
    Unknown,
    /// With the explanation for the user.
    Lost(&'static str),
}

impl VolumeState {
    /// Whether the volume of a deleted claim may still be on its way to the trash.
    fn may_reach_trash(&self, name: &str) -> bool {
        match self {
            Self::Kept(it) => {
                it["spec"][POLICY] == "Delete"
                    && it["metadata"]["annotations"][PROVISIONED_BY] == LOCAL_PATH
            }
            Self::Unknown => name.starts_with("pvc-"),
            _ => false,
        }
    }

    /// Whether the claim gets a volume: its own or, if it asks for none yet, an empty one.
    fn gives_a_volume(&self, takes_any: bool) -> bool {
        match self {
            Self::Kept(volume) => !is_terminating(volume) || takes_any,
            Self::Trashed(_) => true,
            Self::Deleted | Self::Unknown => false,
            Self::Lost(_) => takes_any,
        }
    }
}

impl Planner<'_> {
    /// Prevents restoring `whenScaled: Delete` on a StatefulSet that has more claims than replicas.
    pub(super) fn spare_claims(&mut self) {
        for mut write in std::mem::take(&mut self.plan.writes) {
            let Write { target, current, earlier } = &mut write;
            let start = earlier["spec"]["ordinals"].int("start");
            let used = start..start + earlier["spec"].int("replicas");
            let is_beyond = |it: &Value| {
                ordinal(earlier, meta(it, "name")).is_some_and(|it| !used.contains(&it))
            };
            if deletes_claims(earlier)
                && !current.as_ref().is_some_and(deletes_claims)
                && let claims = self.view.metadata(&core_path(&target.namespace, CLAIMS, ""))
                && claims.ok().is_none_or(|all| all.iter().any(is_beyond))
            {
                earlier["spec"][RETENTION]["whenScaled"] = "Retain".into();
                self.plan.leave(format!("{target} has whenScaled: Retain, because Delete could delete claims beyond its replicas"));
                if current.iter().any(|it| !differs(it, earlier) && !is_unfinished(it, earlier)) {
                    continue;
                }
            }
            self.plan.writes.push(write);
        }
    }

    /// Retains the volumes that a restored autoscaler could scale away.
    pub(super) fn spare_scaled_volumes(&mut self) -> anyhow::Result<()> {
        let scalers = self.plan.writes.iter().filter(|it| it.target.is(AUTOSCALERS));
        let scalers = scalers.map(|it| (it.target.clone(), it.earlier["spec"].clone()));
        for (scaler, spec) in scalers.collect::<Vec<_>>() {
            let Some(set) = self.catalog.owner(&scaler.namespace, &spec["scaleTargetRef"]) else {
                continue;
            };
            let sides = [self.view, self.view.at(self.time)].map(|it| it.get(&set.path()));
            let Some(set) = sides.into_iter().flatten().find(deletes_claims) else { continue };
            for (claim, object) in
                self.view.objects(self.catalog.named(CLAIMS)?, &scaler.namespace)?
            {
                if ordinal(&set, &claim.name) >= Some(spec.int("minReplicas")) {
                    self.plan.notes.push(format!("{scaler} may delete {claim}, but not its data"));
                    self.save(&claim, &object, false)?;
                }
            }
        }
        Ok(())
    }

    /// Retains the volumes that a deletion in progress would destroy.
    pub(super) fn during_deletion(
        &mut self,
        target: &Target,
        object: &Value,
    ) -> anyhow::Result<()> {
        if target.is(VOLUMES) {
            self.rescue(object.clone(), None)?;
        } else if target.is(CLAIMS) {
            let all = self.view.objects(self.catalog.named("pods")?, &target.namespace);
            let users = all.iter().flatten().filter(|(_, pod)| {
                pod["spec"].has("nodeName") && !is_terminating(pod) && mounts(pod, &target.name)
            });
            let users: Vec<_> = users.cloned().collect();
            let is_safe = self.save(target, object, true)?;
            let goes =
                |it: &Value| is_safe && self.plan.rewinds && is_generated(it) && !has_own_data(it);
            if all.is_ok()
                && objects::foreign_finalizers(object).is_empty()
                && users.iter().all(|it| goes(&it.1))
            {
                self.plan.waits = true;
                self.plan.restarts.extend(users.clone());
            }
            for (pod, it) in users.iter().filter(|_| is_safe) {
                self.plan.holders.insert(pod.arguments(), is_generated(it) || has_ended(it));
            }
        } else {
            let claims = self.dependent_claims(self.view, target, None);
            let unknown = || format!("{target} is being deleted, and may take volumes with it");
            for (claim, object) in claims.with_context(unknown)? {
                // Not pre-bound yet: another user may reuse the namespace's name.
                self.save(&claim, &object, false)?;
            }
        }
        Ok(())
    }

    /// Retains the volume of a claim that is about to be deleted. Returns whether it has one.
    fn save(&mut self, claim: &Target, object: &Value, reserves: bool) -> anyhow::Result<bool> {
        let name = object["spec"].text("volumeName");
        let volume_state = self.volume_state(claim, name)?;
        let is_kept = self.plan.trash.is_on() && volume_state.may_reach_trash(name);
        match volume_state {
            // The claim has gone since it was read, and the volume comes back from the trash.
            VolumeState::Kept(volume) if is_kept && volume["status"]["phase"] == "Released" => {
                Ok(false)
            }
            VolumeState::Kept(volume) => {
                // A volume that is being deleted stays only as long as it is bound.
                let reserves = reserves && !is_terminating(&volume);
                if is_terminating(&volume) {
                    self.plan
                        .leave(format!("volume {name} is being deleted, too: undo that first"));
                }
                self.rescue(volume, reserves.then_some(claim)).map(|()| reserves)
            }
            VolumeState::Unknown
                if self.plan.trash.is_on()
                    && object["metadata"]["annotations"][STORAGE_PROVISIONER] == LOCAL_PATH =>
            {
                self.plan.notes.push(format!("the volume of {claim} goes to the trash"));
                Ok(false)
            }
            VolumeState::Unknown => bail!(
                "the data of {claim} may be deleted with it, and you may not read its volume. Keep \
                 its pods until an administrator has run this undo, which sets {name} to Retain"
            ),
            VolumeState::Deleted | VolumeState::Trashed(_) | VolumeState::Lost(_) => Ok(false),
        }
    }

    /// Restores the claims that `target`, which was `object` at `time`, owned or mounted.
    pub(super) fn restore_claims_of(
        &mut self,
        target: &Target,
        object: &Value,
        time: Timestamp,
    ) -> anyhow::Result<()> {
        let then = self.view.at(time);
        match self.dependent_claims(then, target, Some(object)) {
            Err(error) if matches!(code_of(&error), Some(400 | 403)) => {
                let is_trimmed = code_of(&error) == Some(400);
                if is_trimmed {
                    self.plan.unresolved(format!(
                        "the history has dropped the claims of {target}; `{}` shows those that are kept",
                        suggested::kijabi("trash -A")
                    ));
                } else {
                    self.plan.leave(format!("claims were not examined: {error}"));
                }
                if is_trimmed && target.is("namespaces") {
                    for Earlier { object, .. } in self.trashed_claims(&target.name, Some(time))? {
                        let claim = self.catalog.named(CLAIMS)?.locate(&object);
                        self.restore_claim(claim, object, time)?;
                    }
                }
                let is_created =
                    |it: &Write| it.current.is_none() && it.target.path() == target.path();
                if object["spec"].has("volumeClaimTemplates")
                    && self.plan.writes.iter().any(is_created)
                {
                    self.plan.emptied.push(format!("any deleted claim of {target}"));
                }
            }
            claims => {
                for (claim, earlier) in claims? {
                    // The claim of an ephemeral volume has the lifetime of its pod.
                    let owner = objects::controller(&earlier);
                    if owner.is_none_or(|it| it.text("kind") != "Pod") {
                        self.restore_claim(claim, earlier, time)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Creates a claim if it is missing, and binds it to the volume that it had at `time`.
    pub(super) fn restore_claim(
        &mut self,
        claim: Target,
        mut earlier: Value,
        time: Timestamp,
    ) -> anyhow::Result<()> {
        if !self.plan.claims.insert(claim.path()) || self.stays_deleted(&claim, &earlier)? {
            return Ok(());
        }
        earlier = self.plan.without_edit(earlier);
        let name = earlier["spec"].text("volumeName").to_owned();
        let current = self.view.find(&claim.path())?;
        if let Some(current) = &current
            && (is_terminating(current) || self.is_garbage(current))
        {
            self.during_deletion(&claim, current)?;
            self.plan.terminating.push((claim, meta(current, "uid").to_owned()));
            return Ok(());
        }
        // Planned from this read, so that a deletion in the next moment leads to a new plan.
        if let Some(current) = &current {
            for owner in ownership::references(current) {
                if self.plan.creates(&owner) {
                    let (target, uid) = (claim.clone(), meta(current, "uid").into());
                    self.plan.detachments.push(Link { target, uid, owner });
                }
            }
        }
        let is_back =
            |it: &Value| it["spec"].text("volumeName") == name && it["status"]["phase"] == "Bound";
        if !name.is_empty() && !current.as_ref().is_some_and(is_back) {
            let (note, is_resolved) = self.rebind(&claim, current.as_ref(), &mut earlier, time)?;
            let note = format!("{claim} {note}");
            if is_resolved { self.plan.leave(note) } else { self.plan.unresolved(note) }
        }
        // An operator must initialize an empty volume itself.
        let is_left = objects::controller(&earlier).is_some() || is_terminating(&earlier);
        if current.as_ref().is_none_or(|it| is_unfinished(it, &earlier))
            && (!is_left || earlier["spec"].has("volumeName"))
        {
            self.plan.writes.push(Write { target: claim, current, earlier });
        }
        Ok(())
    }

    /// Whether all its owners are gone, so that the garbage collector is about to delete it.
    /// A claim whose owner this plan creates is detached instead.
    fn is_garbage(&self, claim: &Value) -> bool {
        let references = claim["metadata"].list("ownerReferences");
        for reference in references {
            let Some(owner) = self.catalog.owner(meta(claim, "namespace"), reference) else {
                return false;
            };
            if self.plan.creates(reference) || !self.view.is_missing(&owner.path()) {
                return false;
            }
        }
        !references.is_empty()
    }

    /// Plans how to rebind a claim to its former volume. Returns an explanation, and whether the
    /// user has nothing left to do.
    fn rebind(
        &mut self,
        claim: &Target,
        current: Option<&Value>,
        earlier: &mut Value,
        time: Timestamp,
    ) -> anyhow::Result<(String, bool)> {
        let name = earlier["spec"].text("volumeName").to_owned();
        let present = current.map_or("", |it| it["spec"].text("volumeName"));
        let volume_state = self.volume_state(claim, &name)?;
        self.plan.is_unsettled |=
            current.is_none() && self.plan.trash.is_on() && volume_state.may_reach_trash(&name);
        let is_elsewhere = present != name
            && (!present.is_empty()
                || current.is_some() && matches!(volume_state, VolumeState::Trashed(_)));
        let is_resolved = !is_elsewhere && volume_state.gives_a_volume(present.is_empty());
        let note = match volume_state {
            VolumeState::Lost(how) if is_elsewhere => {
                format!("is on another volume now; {name} {how}")
            }
            _ if is_elsewhere => format!(
                "is on another volume now. To give that up for {name}, stop its pods, delete the \
                 claim and run: {}",
                claim.command_for(time)
            ),
            VolumeState::Kept(volume) if !is_terminating(&volume) => {
                let is_due =
                    volume["spec"][POLICY] != "Retain" && volume["status"]["phase"] == "Released";
                let doubt =
                    if is_due { ", unless its provisioner is already deleting it" } else { "" };
                let holder = volume["spec"]["claimRef"].text("uid");
                if current.is_none_or(|it| meta(it, "uid") != holder) {
                    self.rescue(volume, Some(claim))?;
                }
                format!("gets its old volume {name} back{doubt}")
            }
            VolumeState::Trashed(item) => {
                self.plan.from_trash.push((self.catalog.named(VOLUMES)?.target("", &name), *item));
                format!("gets its old volume {name} back from the trash")
            }
            VolumeState::Deleted => {
                let command = suggested::undo(crate::terminal::quoted(&format!("pv/{name}")));
                format!("waits for its retained volume, whose object was deleted: {command}")
            }
            VolumeState::Unknown => format!(
                "asks for its old volume {name}, which you may not read ({}). It stays pending until \
                 an administrator runs this undo; for an empty volume, replace the claim",
                self.plan.trash.absence()
            ),
            _ if !present.is_empty() => {
                format!("cannot get its volume {name} back: replace the claim")
            }
            volume_state => {
                yaml_lines::remove(earlier, "/spec", &["volumeName"]);
                let how = if let VolumeState::Lost(how) = volume_state {
                    how
                } else {
                    "is being deleted"
                };
                self.plan.emptied.push(claim.to_string());
                format!("gets a new, empty volume: {name} {how}")
            }
        };
        Ok((note, is_resolved))
    }

    fn trashed_or(
        &self,
        claim: &Target,
        name: &str,
        otherwise: VolumeState,
    ) -> anyhow::Result<VolumeState> {
        let selection = [("resource", VOLUMES), ("namespace", &claim.namespace), ("name", name)];
        let item = self.view.trash(&selection, 0)?.items.pop();
        Ok(item.map_or(otherwise, |item| VolumeState::Trashed(item.into())))
    }

    fn volume_state(&self, claim: &Target, name: &str) -> anyhow::Result<VolumeState> {
        if name.is_empty() {
            return Ok(VolumeState::Lost("was never bound"));
        }
        let path = self.catalog.named(VOLUMES)?.target("", name).path();
        let volume = match self.view.find(&path) {
            Err(error) if code_of(&error) == Some(403) => {
                return self.trashed_or(claim, name, VolumeState::Unknown);
            }
            found => found?,
        };
        let Some(volume) = volume else {
            // The trash must be listed after the volume was found missing.
            if !self.view.has_read(&path) {
                return Ok(VolumeState::Deleted);
            }
            let filter =
                Filter { resource: VOLUMES.into(), name: name.into(), ..Filter::default() };
            let last = self.view.last(filter, |_| true)?;
            let was_retained = last
                .and_then(|it| it.before.as_ref())
                .is_some_and(|it| it["spec"][POLICY] == "Retain");
            let gone = if self.plan.trash.is_on() {
                "is gone, and not in the trash: it may have expired"
            } else {
                "is gone"
            };
            return self.trashed_or(
                claim,
                name,
                if was_retained { VolumeState::Deleted } else { VolumeState::Lost(gone) },
            );
        };
        let holder = &volume["spec"]["claimRef"];
        let is_own =
            holder.text("namespace") == claim.namespace && holder.text("name") == claim.name;
        Ok(if is_own || holder.is_null() {
            VolumeState::Kept(volume)
        } else {
            VolumeState::Lost("belongs to another claim")
        })
    }

    fn rescue(&mut self, shown: Value, claim: Option<&Target>) -> anyhow::Result<()> {
        let target = self.catalog.named(VOLUMES)?.target("", meta(&shown, "name"));
        let rescue = Rescue { target, shown, claim: claim.cloned() };
        if rescue.applied_to(&rescue.shown) != rescue.shown {
            self.plan.rescues.push(rescue);
        }
        Ok(())
    }

    /// The claims at the view's moment that go with `target`, or that `workload` mounts.
    fn dependent_claims(
        &self,
        view: View<'_>,
        target: &Target,
        workload: Option<&Value>,
    ) -> anyhow::Result<Vec<(Target, Value)>> {
        let mut found = view.objects(self.catalog.named(CLAIMS)?, target.scope())?;
        found.retain(|(claim, object)| {
            target.is("namespaces")
                || workload.is_some_and(|it| mounts(it, &claim.name))
                || self.descends(view, object, target)
        });
        Ok(found)
    }

    /// Whether `target`, or a resource that it defines, is among the owners above a claim.
    fn descends(&self, view: View<'_>, claim: &Value, target: &Target) -> bool {
        let mut references = claim["metadata"].list("ownerReferences").to_vec();
        for _ in 0..limits::OWNERS {
            for reference in std::mem::take(&mut references) {
                let Some(owner) = self.catalog.owner(meta(claim, "namespace"), &reference) else {
                    continue;
                };
                if target.is(&owner.resource.id()) && owner.name == target.name
                    || target.is(DEFINITIONS) && owner.is(&target.name)
                {
                    return true;
                }
                let owner = view.get(&owner.path()).unwrap_or_default();
                references.extend(objects::controller(&owner).cloned());
            }
        }
        false
    }
}

/// The ordinal of the StatefulSet pod that a claim belongs to.
fn ordinal(set: &Value, claim: &str) -> Option<i64> {
    set["spec"].list("volumeClaimTemplates").iter().find_map(|template| {
        let prefix = format!("{}-{}-", meta(template, "name"), meta(set, "name"));
        claim.strip_prefix(&prefix)?.parse::<u32>().ok().map(i64::from)
    })
}

pub(super) fn has_own_data(pod: &Value) -> bool {
    pod["spec"].list("volumes").iter().any(|it| it.has("emptyDir") || it.has("ephemeral"))
}

pub(super) fn deletes_claims(set: &Value) -> bool {
    set["kind"] == "StatefulSet" && set["spec"][RETENTION]["whenScaled"] == "Delete"
}

pub(super) fn mounts(workload: &Value, claim: &str) -> bool {
    objects::claims_of(objects::pod_template(workload)).iter().any(|name| name == claim)
        || ordinal(workload, claim).is_some()
}

/// Drops the parts of an update that would delete data or shrink a volume, and returns a note.
pub(super) fn spare_data(target: &Target, current: &Value, wanted: &mut Value) -> Option<String> {
    let bytes = |list: &Value| amount(&list["storage"]).map(|it| it.units());
    let [then, now] = [&*wanted, current].map(|it| bytes(&it["spec"]["resources"]["requests"]));
    if target.is(CLAIMS) && then < now && then <= bytes(&current["status"]["capacity"]) {
        wanted["spec"]["resources"] = current["spec"]["resources"].clone();
        return Some(format!("{target} keeps its size: a claim cannot shrink"));
    }
    let field = if target.is(VOLUMES)
        && current["spec"][POLICY] == "Retain"
        && wanted["spec"][POLICY] != "Retain"
    {
        POLICY
    } else if deletes_claims(wanted)
        && (replicas(wanted) < replicas(current)
            || wanted["spec"]["ordinals"] != current["spec"]["ordinals"])
    {
        wanted["spec"]["ordinals"] = current["spec"]["ordinals"].clone();
        yaml_lines::remove_if_empty(wanted, "/spec", "ordinals");
        "replicas"
    } else {
        return None;
    };
    wanted["spec"][field] = current["spec"][field].clone();
    Some(format!("left as it is, because going back could delete volume data: spec.{field}"))
}
