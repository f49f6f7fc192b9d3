//! Plans how claims keep or regain their volumes.
//!
//! A volume is retained, and reserved by a `claimRef` without a UID, before anything else is written.
//! The binder then gives it to the next claim of that name, whether `undo` or a controller creates it.

use anyhow::{Context as _, bail};
use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::{Value, json};

use super::earlier::replicas;
use super::plan::{Plan, Write};
use crate::objects::{self, is_terminating, meta};
use crate::past::{Changes, Filter};
use crate::resources::{CLAIMS, Catalog, DEFINITIONS, Target, VOLUMES};
use crate::session::{Session, code_of};
use crate::{limits, moment, outline};

const POLICY: &str = "persistentVolumeReclaimPolicy";

/// The write that keeps a volume's data.
pub(super) struct Rescue {
    pub(super) target: Target,
    pub(super) shown: Value,
    /// The claim for which it is reserved.
    claim: Option<Target>,
}

impl Rescue {
    pub(super) fn applied_to(&self, volume: &Value) -> Value {
        let mut volume = volume.clone();
        volume["spec"][POLICY] = "Retain".into();
        if let Some(Target { namespace, name, .. }) = &self.claim {
            volume["spec"]["claimRef"] = json!({
                "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": namespace, "name": name,
            });
        }
        volume
    }

    pub(super) fn text(&self) -> String {
        let reserved = self.claim.as_ref().map(|claim| format!(" and reserved for {claim}"));
        format!("set to Retain{}", reserved.unwrap_or_default())
    }
}

/// What has become of the volume that a claim had.
enum Fate {
    Kept(Value),
    /// Its object was deleted under the policy `Retain`, so its data may still be there.
    Deleted,
    /// The user may not read volumes.
    Unknown,
    /// With the rest of a sentence about it.
    Lost(&'static str),
}

pub(super) struct Volumes<'a> {
    pub(super) session: &'a Session,
    pub(super) catalog: &'a Catalog,
    pub(super) plan: &'a mut Plan,
}

impl Volumes<'_> {
    /// Saves the volumes that a deletion in progress would take with it. Returns what to do next.
    pub(super) async fn during_deletion(
        &mut self,
        target: &Target,
        object: &Value,
    ) -> anyhow::Result<String> {
        let arguments = target.arguments();
        let mut next = format!("Once it is gone (`kijabi why {arguments}`), run this undo again");
        if target.is(VOLUMES) {
            self.rescue(object.clone(), None)?;
        } else if target.is(CLAIMS) {
            if self.save(target, object, true).await? {
                "Its data is kept for the next claim of this name; this one shows as Lost. Delete the \
                 pods that use it, then run this undo again".clone_into(&mut next);
            }
        } else {
            let claims = self.dependent_claims(self.session, target, None).await;
            let unknown = || format!("{target} is being deleted, and may take volumes with it");
            for (claim, object) in claims.with_context(unknown)? {
                // Not reserved yet: the namespace's name may go to somebody else.
                self.save(&claim, &object, false).await?;
            }
        }
        Ok(next)
    }

    /// Retains the volume of a claim that is about to go; whether it has one.
    async fn save(
        &mut self,
        claim: &Target,
        object: &Value,
        reserves: bool,
    ) -> anyhow::Result<bool> {
        let name = object["spec"].text("volumeName");
        match self.fate(claim, name).await? {
            Fate::Kept(volume) => {
                // A volume that is being deleted stays only as long as it is bound.
                let reserves = reserves && !is_terminating(&volume);
                if is_terminating(&volume) {
                    self.plan
                        .leave(format!("volume {name} is being deleted, too: undo that first"));
                }
                self.rescue(volume, reserves.then_some(claim)).map(|()| reserves)
            }
            Fate::Unknown => bail!(
                "the data of {claim} may be deleted with it, and you may not read its volume. Keep \
                 its pods until an administrator has run this undo, which sets {name} to Retain"
            ),
            Fate::Deleted | Fate::Lost(_) => Ok(false),
        }
    }

    /// Brings back the claims that `target`, which was `object` at `time`, owned or mounted.
    pub(super) async fn restore_claims_of(
        &mut self,
        target: &Target,
        object: &Value,
        time: Timestamp,
    ) -> anyhow::Result<()> {
        let then = self.session.at(Some(time));
        match self.dependent_claims(&then, target, Some(object)).await {
            Err(error) if matches!(code_of(&error), Some(400 | 403)) => {
                self.plan.leave(format!("claims were not examined: {error}"));
            }
            claims => {
                for (claim, earlier) in claims? {
                    // That of an ephemeral volume lives and dies with its pod.
                    let owner = objects::controller(&earlier);
                    if owner.is_none_or(|it| it.text("kind") != "Pod") {
                        self.restore_claim(claim, earlier, time).await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Creates a claim if it is missing, and leads it to the volume that it had at `time`.
    pub(super) async fn restore_claim(
        &mut self,
        claim: Target,
        mut earlier: Value,
        time: Timestamp,
    ) -> anyhow::Result<()> {
        let name = earlier["spec"].text("volumeName").to_owned();
        let current = self.session.find(&claim.path()).await?;
        if let Some(current) = current.as_ref().filter(|it| is_terminating(it)) {
            self.save(&claim, current, true).await?;
            let arguments = claim.arguments();
            self.plan
                .leave(format!("{claim} is still being deleted: see `kijabi undo {arguments}`"));
            return Ok(());
        }
        let present = current.as_ref().map_or("", |it| it["spec"].text("volumeName"));
        if present == name
            && current.as_ref().is_some_and(|it| it["status"].text("phase") == "Bound")
        {
            return Ok(());
        }
        let is_elsewhere = !present.is_empty() && present != name;
        let note = match self.fate(&claim, &name).await? {
            Fate::Lost(how) if is_elsewhere => format!("is on another volume now; {name} {how}"),
            _ if is_elsewhere => format!(
                "is on another volume now. To give that up for {name}, stop its pods, delete the \
                 claim and run: kijabi undo {} --to '{}'",
                claim.arguments(),
                moment::show(time)
            ),
            Fate::Kept(volume) if !is_terminating(&volume) => {
                let is_due =
                    volume["spec"][POLICY] != "Retain" && volume["status"]["phase"] == "Released";
                let doubt =
                    if is_due { ", unless its provisioner is already deleting it" } else { "" };
                let holder = volume["spec"]["claimRef"].text("uid");
                if current.as_ref().is_none_or(|it| meta(it, "uid") != holder) {
                    self.rescue(volume, Some(&claim))?;
                }
                format!("gets its old volume {name} back{doubt}")
            }
            Fate::Deleted => format!(
                "waits for its retained volume, whose object was deleted: kijabi undo pv/{name}"
            ),
            Fate::Unknown => format!(
                "asks for its old volume {name}, which you may not read. It stays pending until an \
                 administrator runs this undo; for an empty volume, replace the claim"
            ),
            _ if !present.is_empty() => {
                format!("cannot get its volume {name} back: replace the claim")
            }
            fate => {
                outline::remove(&mut earlier, "/spec", &["volumeName"]);
                let how = if let Fate::Lost(how) = fate { how } else { "is being deleted" };
                format!("gets a new, empty volume: {name} {how}")
            }
        };
        if !name.is_empty() {
            self.plan.leave(format!("{claim} {note}"));
        }
        // An operator must initialize an empty volume itself.
        let is_left = objects::controller(&earlier).is_some() || is_terminating(&earlier);
        if current.is_none() && (!is_left || earlier["spec"].has("volumeName")) {
            self.plan.writes.push(Write { target: claim, current: None, earlier });
        }
        Ok(())
    }

    async fn fate(&self, claim: &Target, name: &str) -> anyhow::Result<Fate> {
        if name.is_empty() {
            return Ok(Fate::Lost("was never bound"));
        }
        let volume =
            match self.session.find(&self.catalog.named(VOLUMES)?.target("", name).path()).await {
                Err(error) if code_of(&error) == Some(403) => return Ok(Fate::Unknown),
                found => found?,
            };
        let Some(volume) = volume else {
            let filter =
                Filter { resource: VOLUMES.into(), name: name.into(), ..Filter::default() };
            let last = Changes::new(self.session, filter).next().await?.and_then(|it| it.before);
            let was_retained = last.is_some_and(|it| it["spec"][POLICY] == "Retain");
            return Ok(if was_retained { Fate::Deleted } else { Fate::Lost("is gone") });
        };
        let holder = &volume["spec"]["claimRef"];
        let is_own =
            holder.text("namespace") == claim.namespace && holder.text("name") == claim.name;
        Ok(if is_own || holder.is_null() {
            Fate::Kept(volume)
        } else {
            Fate::Lost("belongs to another claim")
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

    /// The claims at the session's moment that go with `target`, or that `workload` mounts.
    async fn dependent_claims(
        &self,
        session: &Session,
        target: &Target,
        workload: Option<&Value>,
    ) -> anyhow::Result<Vec<(Target, Value)>> {
        let (resource, is_namespace) = (self.catalog.named(CLAIMS)?, target.is("namespaces"));
        let namespace = if is_namespace { &target.name } else { &target.namespace };
        let mut found = Vec::new();
        for mut claim in session.list(&resource.target(namespace, "").path(), &[]).await? {
            if is_namespace
                || workload.is_some_and(|it| mounts(it, meta(&claim, "name")))
                || self.descends(session, &claim, target, workload).await
            {
                claim["apiVersion"] = resource.api_version.as_str().into();
                claim["kind"] = resource.kind.as_str().into();
                found.push((
                    resource.target(meta(&claim, "namespace"), meta(&claim, "name")),
                    claim,
                ));
            }
        }
        Ok(found)
    }

    /// Whether `target`, or a resource that it defines, is among the owners above a claim.
    async fn descends(
        &self,
        session: &Session,
        claim: &Value,
        target: &Target,
        object: Option<&Value>,
    ) -> bool {
        // Discovery no longer has the kind of a deleted definition.
        let defined = object.filter(|_| target.is(DEFINITIONS)).map(|it| &it["spec"]);
        let mut references = claim["metadata"].list("ownerReferences").to_vec();
        for _ in 0..limits::OWNERS {
            for reference in std::mem::take(&mut references) {
                let group = reference.text("apiVersion").split('/').next().unwrap_or_default();
                if defined.is_some_and(|it| {
                    it.text("group") == group && it["names"]["kind"] == reference["kind"]
                }) {
                    return true;
                }
                let Some(owner) = self.catalog.owner(meta(claim, "namespace"), &reference) else {
                    continue;
                };
                if target.is(&owner.resource.id()) && owner.name == target.name
                    || target.is(DEFINITIONS) && owner.is(&target.name)
                {
                    return true;
                }
                let owner = session.get(&owner.path()).await.unwrap_or_default();
                references.extend(objects::controller(&owner).cloned());
            }
        }
        false
    }
}

fn mounts(workload: &Value, claim: &str) -> bool {
    let is_from = |template: &Value| {
        let prefix = format!("{}-{}-", meta(template, "name"), meta(workload, "name"));
        claim.strip_prefix(&prefix).is_some_and(|ordinal| ordinal.parse::<u32>().is_ok())
    };
    objects::claims_of(objects::pod_template(workload)).iter().any(|name| name == claim)
        || workload["spec"].list("volumeClaimTemplates").iter().any(is_from)
}

/// Takes out of an update what would make the cluster delete data, and says so.
pub(super) fn spare_data(target: &Target, current: &Value, wanted: &mut Value) -> Option<String> {
    let retention = &wanted["spec"]["persistentVolumeClaimRetentionPolicy"];
    let field = if target.is(VOLUMES)
        && current["spec"][POLICY] == "Retain"
        && wanted["spec"][POLICY] != "Retain"
    {
        POLICY
    } else if target.is("statefulsets.apps")
        && retention["whenScaled"] == "Delete"
        && replicas(wanted) < replicas(current)
    {
        "replicas"
    } else {
        return None;
    };
    wanted["spec"][field] = current["spec"][field].clone();
    Some(format!("left as it is, because going back could delete volume data: spec.{field}"))
}
