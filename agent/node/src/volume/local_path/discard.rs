//! Puts deleted volumes in the node's trash, and keeps that in step with the API server's list.

use std::path::PathBuf;

use anyhow::anyhow;
use http::Method;
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::jiff::Timestamp;
use kijabi_model::well_known::NODE_LABEL;
use kube::api::{Api, ListParams};
use serde_json::Value;

use super::{LocalPath, Measure};
use crate::blocking::blocking;
use crate::volume::disk_image::spare_bytes;
use crate::volume::trash::Trash;

impl LocalPath {
    /// Null if the server has no trash.
    async fn ask(
        &self,
        client: &kube::Client,
        method: Method,
        query: &str,
    ) -> anyhow::Result<Value> {
        let path = format!("/history/trash?node={}&{query}", self.node);
        let request = http::Request::builder().method(method).uri(path).body(Vec::new());
        match client.request(request?).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 403..=405) => Ok(Value::Null),
            answer => answer.map_err(|error| anyhow!("cannot reach the trash: {error}")),
        }
    }

    async fn on_disk(
        &self,
        work: impl FnOnce(Trash) -> std::io::Result<()> + Send + 'static,
    ) -> anyhow::Result<()> {
        let root = self.root.clone();
        blocking(move || work(Trash::of(&root)).map_err(|it| anyhow!("{}: {it}", root.display())))
            .await
    }

    /// Moves a deleted volume's data to the trash if the cluster has one, and removes it otherwise.
    pub(super) async fn discard(
        &self,
        client: &kube::Client,
        name: &str,
        path: PathBuf,
        measure: Measure,
    ) -> anyhow::Result<()> {
        if !path.try_exists()? {
            return Ok(());
        }
        let (measured, volume) = (path.clone(), name.to_owned());
        let bytes = blocking(move || Ok(measure(&measured))).await?;
        let kept = self.ask(client, Method::POST, &format!("name={name}&bytes={bytes}")).await?;
        let expires = kept["expires"].as_str().and_then(|time| time.parse::<Timestamp>().ok());
        tracing::info!(path = %path.display(), kept_until = ?expires, "discarding a deleted volume's data");
        self.on_disk(move |trash| match expires {
            Some(expires) => trash.put(&path, &volume, expires.as_millisecond(), bytes),
            None => kijabi_files::remove_tree(&path),
        })
        .await
    }

    /// Restores the data of a recreated volume.
    pub(super) async fn restore(&self, volume: &PersistentVolume) -> anyhow::Result<()> {
        let place = self.own(volume).filter(|_| volume.metadata.deletion_timestamp.is_none());
        let Some((place, name)) = place.zip(volume.metadata.name.clone()) else { return Ok(()) };
        self.on_disk(move |trash| trash.restore(&name, &place)).await
    }

    /// Removes data that the server no longer lists, and items whose data is no longer here.
    pub(super) async fn sync_trash(&self, client: &kube::Client) -> anyhow::Result<()> {
        let trash = Trash::of(&self.root);
        if !trash.exists() {
            return Ok(());
        }
        // Before the node reports disk pressure, which keeps new pods away for minutes.
        let root = self.root.clone();
        self.on_disk(move |trash| {
            trash.free_space(|| rustix::fs::statvfs(&root).is_ok_and(|it| spare_bytes(&it) == 0));
            Ok(())
        })
        .await?;
        let answer = self.ask(client, Method::GET, "").await?;
        let items = answer["items"].as_array().into_iter().flatten();
        let listed: Vec<&str> = items.filter_map(|item| item["name"].as_str()).collect();
        let (entries, now) = (trash.entries(), crate::time::now().as_millisecond());
        for name in &listed {
            if entries.iter().all(|entry| entry.volume != *name) {
                self.ask(client, Method::DELETE, &format!("name={name}")).await?;
            }
        }
        let mut due = entries;
        due.retain(|it| {
            if answer.is_null() { it.expires < now } else { !listed.contains(&it.volume.as_str()) }
        });
        if !due.is_empty() {
            // A restored backup has the volume and no item, and the cache may not show that yet.
            let own = ListParams::default().labels(&format!("{NODE_LABEL}={}", self.node));
            let volumes = Api::<PersistentVolume>::all(client.clone()).list(&own).await;
            for volume in volumes? {
                self.restore(&volume).await?;
            }
        }
        let has_items = !listed.is_empty();
        self.on_disk(move |trash| {
            due.iter()
                .try_for_each(|entry| trash.remove(entry, "it has expired or was emptied"))?;
            trash.tidy(has_items)
        })
        .await
    }
}
