//! Carries out the steps of a plan.

use anyhow::{Context as _, bail, ensure};
use http::Method;
use kijabi_model::look::Look as _;
use serde_json::{Value, json};

use super::plan::Write;
use super::volumes::Rescue;
use crate::essence::{self, essence};
use crate::objects::{self, meta};
use crate::resources::{CLAIMS, Catalog, DEFINITIONS, Resource, Target};
use crate::session::{Session, code_of, with_query};
use crate::{limits, outline, trash};

const CHANGED: &str = "it has been changed since it was shown";

pub(super) struct Writer<'a> {
    pub(super) session: &'a Session,
    pub(super) catalog: &'a Catalog,
    pub(super) dry_run: bool,
}

impl Writer<'_> {
    async fn send(&self, method: Method, path: &str, object: &Value) -> anyhow::Result<()> {
        let dry_run = if self.dry_run { "All" } else { "" };
        let path = with_query(path, &[("fieldManager", essence::MANAGER), ("dryRun", dry_run)]);
        self.session.write(method, &path, Some(object)).await
    }

    /// Reads, changes and writes an object, and starts again after a conflict.
    async fn modify(
        &self,
        target: &Target,
        change: impl Fn(&Value) -> anyhow::Result<Value>,
    ) -> anyhow::Result<()> {
        let path = target.path();
        for _ in 0..limits::WRITE_ATTEMPTS {
            let current = self.session.get(&path).await?;
            match self.send(Method::PUT, &path, &change(&current)?).await {
                Err(error) if code_of(&error) == Some(409) => {}
                written => return written,
            }
        }
        bail!("it keeps changing")
    }

    pub(super) async fn rescue(&self, rescue: &Rescue) -> anyhow::Result<String> {
        let change = |volume: &Value| {
            let fields = ["/metadata/uid", "/metadata/deletionTimestamp", "/spec/claimRef"];
            ensure!(
                fields.iter().all(|it| volume.pointer(it) == rescue.shown.pointer(it)),
                CHANGED
            );
            Ok(rescue.applied_to(volume))
        };
        self.modify(&rescue.target, change).await.map(|()| rescue.text())
    }

    pub(super) async fn write(&self, write: &Write) -> anyhow::Result<String> {
        let done = match &write.current {
            Some(shown) => self.update(write, Some(shown)).await?,
            None => self.create(write).await?,
        };
        if self.dry_run {
            return Ok(done.to_owned());
        }
        if write.current.is_none() && write.target.is(DEFINITIONS) {
            self.wait_until_served(&write.earlier).await?;
        }
        if !write.awaits_owners() {
            self.give_back(write)
                .await
                .with_context(|| format!("{done}, but without its field managers"))?;
        }
        Ok(done.to_owned())
    }

    /// A write takes over the fields that it changes, so giving them back needs one of its own.
    async fn give_back(&self, write: &Write) -> anyhow::Result<()> {
        self.modify(&write.target, |it| Ok(essence::with_managers(it, &write.earlier))).await
    }

    pub(super) async fn release(&self, target: &Target, shown: &Value) -> anyhow::Result<String> {
        let foreign = objects::foreign_finalizers(shown);
        let change = |current: &Value| {
            ensure!(meta(current, "uid") == meta(shown, "uid"), CHANGED);
            let (mut object, all) =
                (current.clone(), current["metadata"].list("finalizers").iter());
            object["metadata"]["finalizers"] =
                all.filter(|it| foreign.iter().all(|name| *it != name)).cloned().collect();
            Ok(object)
        };
        match self.modify(target, change).await {
            Err(error) if code_of(&error) == Some(404) => Ok("is gone".to_owned()),
            outcome => outcome.map(|()| "released".to_owned()),
        }
    }

    pub(super) async fn revive(&self, item: &trash::Item) -> anyhow::Result<String> {
        self.session.write(Method::POST, &item.path(), None).await?;
        Ok("taken from the trash".to_owned())
    }

    pub(super) async fn remove(&self, target: &Target, shown: &Value) -> anyhow::Result<String> {
        if let Some(current) = self.session.find(&target.path()).await? {
            ensure!(essence(&current) == essence(shown), CHANGED);
            let options = json!({"preconditions": {"uid": meta(shown, "uid")}, "propagationPolicy": "Background"});
            self.session.write(Method::DELETE, &target.path(), Some(&options)).await?;
        }
        Ok("deleted".to_owned())
    }

    async fn wait_until_served(&self, definition: &Value) -> anyhow::Result<()> {
        let (id, (polls, pause)) =
            (Resource::defined_by(definition).id(), limits::DEFINITION_POLLS);
        for _ in 0..polls {
            if Catalog::discover(self.session).await?.named(&id).is_ok() {
                return Ok(());
            }
            tokio::time::sleep(pause).await;
        }
        bail!("it was created, but is not served")
    }

    /// Refuses if the object is no longer as it was `shown`.
    async fn update(&self, write: &Write, shown: Option<&Value>) -> anyhow::Result<&'static str> {
        let change = |current: &Value| {
            let is_same = |shown: &Value| {
                meta(shown, "uid") == meta(current, "uid") && essence(shown) == essence(current)
            };
            ensure!(shown.is_none_or(is_same), CHANGED);
            Ok(essence::update(current, &write.earlier))
        };
        self.modify(&write.target, change).await.map(|()| "restored")
    }

    /// The earlier owners that will stay. The garbage collector deletes an object whose owners are gone.
    async fn owners(&self, write: &Write) -> anyhow::Result<Vec<Value>> {
        let mut owners = Vec::new();
        for mut reference in write.earlier["metadata"].list("ownerReferences").to_vec() {
            if let Some(owner) = self.catalog.owner(&write.target.namespace, &reference)
                && !(owner.is("pods") && write.target.is(CLAIMS))
                && let Some(owner) = self.session.find(&owner.path()).await?
                && !objects::is_terminating(&owner)
            {
                reference["uid"] = meta(&owner, "uid").into();
                owners.push(reference);
            }
        }
        Ok(owners)
    }

    /// Gives an object the owners that were created after it, unless it has been adopted.
    pub(super) async fn adopt(&self, write: &Write) -> anyhow::Result<()> {
        let owners = self.owners(write).await?;
        let change = |current: &Value| {
            let mut object = current.clone();
            if !current["metadata"].has("ownerReferences") {
                object["metadata"]["ownerReferences"] = owners.clone().into();
            }
            Ok(object)
        };
        if !owners.is_empty() {
            self.modify(&write.target, change).await?;
        }
        self.give_back(write).await
    }

    async fn create(&self, write: &Write) -> anyhow::Result<&'static str> {
        let (target, mut object) = (&write.target, essence::creation(&write.earlier));
        if target.is(CLAIMS) && write.earlier["spec"].has("volumeName") {
            object["spec"]["volumeName"] = write.earlier["spec"]["volumeName"].clone();
        }
        object["metadata"]["ownerReferences"] = self.owners(write).await?.into();
        outline::remove_if_empty(&mut object, "/metadata", "ownerReferences");
        let Err(error) = self.send(Method::POST, &target.collection(), &object).await else {
            return Ok("created");
        };
        match code_of(&error) {
            // Its controller has made it for the new namespace a moment ago.
            Some(409) if target.is("serviceaccounts") && target.name == "default" => {
                self.update(write, None).await
            }
            Some(422) if target.is("services") => {
                let object = essence::without_allocations(&object);
                self.send(Method::POST, &target.collection(), &object).await?;
                Ok("created with a new address and node ports: the old ones are taken")
            }
            _ => Err(error),
        }
    }
}
