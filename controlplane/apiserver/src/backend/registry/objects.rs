//! The registry as admission and authorization read it.

use std::sync::Arc;

use futures::future::BoxFuture;
use kijabi_kinds::catalogue::Catalogue;
use kijabi_kinds::kind::Kind;
use kijabi_model::version::Level;
use kijabi_model::well_known::SERVICE_LABEL;
use serde_json::Value;

use super::Registry;
use crate::backend::cache::Selection;
use crate::backend::objects::{ObjectAt, Objects, Swapped};
use crate::backend::storage::{Cas, Revision, encode};
use crate::base::status::ApiError;

impl Objects for Registry {
    fn level(&self) -> Level {
        self.client.level()
    }

    fn kinds(&self) -> Arc<Catalogue> {
        self.catalogue()
    }

    fn convert<'a>(
        &'a self,
        from: &'a Kind,
        to: &'a Kind,
        object: Value,
    ) -> BoxFuture<'a, Result<Value, ApiError>> {
        Box::pin(self.convert_object(from, to, object))
    }

    fn get<'a>(&'a self, at: ObjectAt<'a>) -> BoxFuture<'a, Result<Option<Arc<Value>>, ApiError>> {
        Box::pin(async move {
            let cache = self.cache_named(at.group, at.plural).await?;
            let entry = cache.get_own(at.namespace, at.name)?;
            // Admission reads these for nearly every write.
            let is_hot = matches!(at.plural, "namespaces" | "serviceaccounts");
            Ok(entry.map(|entry| if is_hot { entry.shared() } else { Arc::new(entry.object()) }))
        })
    }

    fn get_live<'a>(
        &'a self,
        at: ObjectAt<'a>,
    ) -> BoxFuture<'a, Result<Option<Arc<Value>>, ApiError>> {
        Box::pin(async move {
            let kind = self.any_kind(at.group, at.plural)?;
            let key = Self::key(&kind, at.namespace, at.name)?;
            let (record, _) = self.client.get(&key).await?;
            Ok(record.map(|record| record.object()).transpose()?.map(Arc::new))
        })
    }

    fn list<'a>(
        &'a self,
        group: &'a str,
        plural: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>> {
        Box::pin(async move {
            let snapshot = self.cache_named(group, plural).await?.snapshot(&Selection::default())?;
            Ok(snapshot.objects().await.into_iter().map(Arc::new).collect())
        })
    }

    fn list_live<'a>(
        &'a self,
        group: &'a str,
        plural: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>> {
        Box::pin(async move {
            self.catch_up(group, plural).await?;
            self.list(group, plural).await
        })
    }

    fn catch_up<'a>(
        &'a self,
        group: &'a str,
        plural: &'a str,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move { self.cache(&*self.any_kind(group, plural)?)?.wait_latest().await })
    }

    fn list_in<'a>(
        &'a self,
        group: &'a str,
        plural: &'a str,
        namespace: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>> {
        Box::pin(async move {
            let kind = Self::kind_named(group, plural)?;
            let snapshot = self.cache(kind)?.snapshot(&Selection::all_in(namespace))?;
            Ok(snapshot.objects().await.into_iter().map(Arc::new).collect())
        })
    }

    fn swap<'a>(
        &'a self,
        at: ObjectAt<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<Swapped, ApiError>> {
        Box::pin(async move {
            let kind = Self::kind_named(at.group, at.plural)?;
            let key = Self::key(kind, at.namespace, at.name)?;
            let version = object["metadata"]["resourceVersion"].as_str().unwrap_or_default();
            let expected = Revision(version.parse().map_err(ApiError::internal)?);
            let lease = self.lease(kind).await?;
            Ok(match self.client.replace(&key, expected, encode(object), lease).await? {
                Cas::Done(revision) => {
                    let mut object = object.clone();
                    object["metadata"]["resourceVersion"] = revision.to_string().into();
                    Swapped::Done(object)
                }
                Cas::Changed(record) => {
                    Swapped::Changed(record.map(|record| record.object()).transpose()?)
                }
            })
        })
    }

    fn slices_of<'a>(
        &'a self,
        namespace: &'a str,
        service: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>> {
        Box::pin(async move {
            let kind = Self::kind_named("discovery.k8s.io", "endpointslices")?;
            let snapshot = self.cache(kind)?.snapshot(&Selection::all_in(namespace))?;
            let all = snapshot.entries.iter();
            let own = all.filter(|slice| slice.label(SERVICE_LABEL) == Some(service));
            Ok(own.map(|slice| Arc::new(slice.object())).collect())
        })
    }

    fn pods_on<'a>(
        &'a self,
        node: &'a str,
        namespace: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>> {
        Box::pin(async move {
            let kind = Self::kind_named("", "pods")?;
            let snapshot = self.cache(kind)?.snapshot(&Selection::on_node(namespace, node))?;
            Ok(snapshot.entries.iter().map(|pod| Arc::new(pod.object())).collect())
        })
    }
}
