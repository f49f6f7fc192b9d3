//! Carries out StorageVersionMigrations (KEP-4192). Each object gets an empty patch, on which the API
//! server stores it again if it has an old version or encryption key.
//!
//! A sync that is interrupted starts over. Objects that are done cost a request then, but no write.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kijabi_client::cache::IndexFn;
use kijabi_client::time::{millis_between, now, now_time};
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_model::version::Level;
use kube::api::{Api, ApiResource, DynamicObject, ListParams, ObjectMeta, Patch, PatchParams};
use kube::core::{PartialObjectMeta, Request};
use kube::{Client, Resource as _, ResourceExt as _};
use serde_json::json;

use self::plan::Phase;
use crate::caches::Watched;
use crate::consistency::live;
use crate::discovery::ServedKinds;
use crate::error::{Error, code_of, ignore_not_found, message_of};
use crate::worker::Reconcile;
use crate::{Context, limits, worker};

/// How long a resource may be missing from discovery: its definition may be as new as the migration.
const DISCOVERY_WAIT_MS: i64 = 60_000;
/// Time for all API servers to learn of a definition's new storage version.
const DEFINITION_SETTLE: Duration = Duration::from_secs(5);
/// Few, so that a migration leaves room for other writers.
const PATCHES_IN_FLIGHT: usize = 4;
/// Objects between two reports of progress. A report also ends a migration that was deleted.
const REPORT_AFTER: usize = 100 * PATCHES_IN_FLIGHT;

struct Migrator {
    client: Client,
    migrations: Arc<Cache<StorageVersionMigration>>,
}

impl Watched for StorageVersionMigration {
    const NAME: &'static str = "controllers-storageversionmigrations";
    const SINCE: Option<Level> = Some(Level::new(37));
    const INDEXES: &'static [(&'static str, IndexFn<Self>)] =
        &[("resource", |it| vec![resource_of(it)])];
}

/// `plural.group`, which is also the name of a custom resource's definition.
fn resource_of(migration: &StorageVersionMigration) -> String {
    let resource = migration.spec.clone().unwrap_or_default().resource;
    format!("{}.{}", resource.resource, resource.group)
}

pub(crate) fn start(context: &Context) {
    let (queue, caches) = (Arc::new(WorkQueue::<Key>::new()), context.inputs());
    let (migrations, to) = (caches.of::<StorageVersionMigration>(), queue.clone());
    migrations.subscribe(move |change| {
        // The spec is immutable, and a report of an error must not cut its backoff short.
        if change.old.is_none() || change.new.is_none() {
            to.add(Key::new("", resource_of(change.latest())));
        }
    });
    let controller = Migrator { client: context.client.clone(), migrations };
    worker::spawn(context, caches, Arc::new(controller), queue, limits::WORKERS);
}

impl Reconcile for Migrator {
    type Key = Key;
    const NAME: &'static str = "storage-version-migrator";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(next) = plan::next(self.migrations.indexed("resource", &key.name)) else {
            return Ok(None);
        };
        let mut run = Run { client: &self.client, migration: (*next).clone(), definition: None };
        let (plural, group) = key.name.split_once('.').unwrap_or_default();
        let kinds = ServedKinds::discover(&self.client).await?;
        let age = next.creation_timestamp().map_or(0, |created| millis_between(created.0, now()));
        let is_stale = kinds.stale.iter().any(|it| it.starts_with(&format!("{group}/")));
        let end = match kinds.by_resource(group, plural) {
            None if is_stale || age < DISCOVERY_WAIT_MS => return Ok(Some(DEFINITION_SETTLE)),
            None => Phase::Failed("resource does not exist in discovery".to_owned()),
            Some(kind) if !(kind.supports("list") && kind.supports("patch")) => {
                Phase::Failed(format!("resource {plural:?} does not support list and patch"))
            }
            Some(kind) => run.migrate(&kind.resource).await?,
        };
        // The definition first, because a finished migration is not synced again.
        run.mark_definition(&end).await?;
        ignore_not_found(run.report(&end).await)?;
        Ok(Some(limits::CACHE_POLL))
    }
}

/// One attempt at one migration.
struct Run<'a> {
    client: &'a Client,
    /// As last written. Its resource version keeps a stale cache from restarting one that has ended.
    migration: StorageVersionMigration,
    /// The CustomResourceDefinition, as it was before the objects were listed.
    definition: Option<DynamicObject>,
}

impl Run<'_> {
    /// How the migration ends, or an error after which it is tried again.
    async fn migrate(&mut self, resource: &ApiResource) -> kube::Result<Phase> {
        match self.rewrite_all(resource).await {
            Ok(()) => Ok(Phase::Succeeded),
            Err(error) if matches!(code_of(&error), 0 | 401 | 408..=410 | 429 | 500..) => {
                let message = format!("Retrying after an error: {}", message_of(&error));
                self.report(&Phase::Running(message)).await?;
                Err(error)
            }
            Err(error) => {
                let why = message_of(&error);
                Ok(Phase::Failed(format!("migration encountered unhandled error: {why}")))
            }
        }
    }

    async fn rewrite_all(&mut self, resource: &ApiResource) -> kube::Result<()> {
        let objects =
            Api::<PartialObjectMeta<DynamicObject>>::all_with(self.client.clone(), resource);
        let status = self.migration.status.get_or_insert_default();
        if status.resource_version.is_none() {
            let first = objects.list(&ListParams::default().limit(1)).await?;
            status.resource_version = first.metadata.resource_version;
        }
        let running = Phase::Running(format!("Migration {} is running", self.migration.name_any()));
        self.report(&running).await?;
        if !resource.group.is_empty() {
            self.definition = self.definitions().get_opt(&resource_of(&self.migration)).await?;
        }
        if self.definition.is_some() {
            self.mark_definition(&running).await?;
            tokio::time::sleep(DEFINITION_SETTLE).await;
        }
        let resource = &plan::as_stored(resource, self.definition.as_ref());
        let mut all = Vec::new();
        let mut note = |it: ObjectMeta| all.push((it.namespace, it.name.unwrap_or_default()));
        live::each_metadata(self.client.clone(), resource, "", &mut note).await?;
        let mut done = 0;
        for some in all.chunks(PATCHES_IN_FLIGHT) {
            let patches = some.iter().map(|it| self.rewrite(resource, it.0.as_deref(), &it.1));
            join_all(patches).await.into_iter().collect::<kube::Result<()>>()?;
            done += some.len();
            if done.is_multiple_of(REPORT_AFTER) {
                let message = format!("{}/{} not yet migrated", all.len() - done, all.len());
                self.report(&Phase::Running(message)).await?;
            }
        }
        Ok(())
    }

    async fn rewrite(
        &self,
        resource: &ApiResource,
        namespace: Option<&str>,
        name: &str,
    ) -> kube::Result<()> {
        // Names of roles, among others, may have spaces and question marks.
        let escaped = form_urlencoded::byte_serialize(name.as_bytes()).collect::<String>();
        let request = Request::new(DynamicObject::url_path(resource, namespace))
            .patch_metadata(
                &escaped.replace('+', "%20"),
                &PatchParams::default(),
                &Patch::Merge(json!({})),
            )
            .map_err(kube::Error::BuildRequest)?;
        match self.client.request_text(request).await {
            // A 404 without the name is of a server that does not have the resource.
            Err(kube::Error::Api(status))
                if status.code == 404
                    && status.details.as_ref().is_some_and(|it| it.name == name) =>
            {
                Ok(())
            }
            patched => patched.map(drop),
        }
    }

    async fn report(&mut self, phase: &Phase) -> kube::Result<()> {
        let migration = &self.migration;
        let checkpoint = migration.status.as_ref().and_then(|it| it.resource_version.as_ref());
        let conditions = plan::conditions(migration, phase, &now_time());
        let patch = json!({"metadata": {"resourceVersion": migration.resource_version()},
            "status": {"conditions": conditions, "resourceVersion": checkpoint}});
        let (api, params) = (Api::all(self.client.clone()), PatchParams::default());
        self.migration =
            api.patch_status(&migration.name_any(), &params, &Patch::Strategic(patch)).await?;
        Ok(())
    }

    async fn mark_definition(&self, phase: &Phase) -> kube::Result<()> {
        let Some(before) = &self.definition else { return Ok(()) };
        let (api, name) = (self.definitions(), before.name_any());
        let Some(live) = api.get_opt(&name).await? else { return Ok(()) };
        let patch = Patch::Merge(plan::definition_patch(&live, before, phase, &now_time()));
        api.patch_status(&name, &PatchParams::default(), &patch).await.map(drop)
    }

    fn definitions(&self) -> Api<DynamicObject> {
        Api::all_with(self.client.clone(), &ApiResource::erase::<CustomResourceDefinition>(&()))
    }
}
