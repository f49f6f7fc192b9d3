//! How admission plugins, authenticators and authorizers look up other objects.

#[cfg(test)]
pub(crate) mod fixture;

use std::sync::Arc;

use futures::future::BoxFuture;
use kijabi_kinds::catalogue::Catalogue;
use kijabi_kinds::kind::Kind;
use kijabi_model::version::Level;
use kijabi_model::well_known::MIRROR;
use serde_json::Value;

use crate::base::status::ApiError;

/// The items of a list, none if it is absent.
pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// How plugins see other objects.
pub(crate) trait Objects: Send + Sync {
    /// The API level that is served now.
    fn level(&self) -> Level {
        Level::CURRENT
    }

    /// The kinds that are served now.
    fn kinds(&self) -> Arc<Catalogue> {
        Arc::default()
    }

    /// Converts an object between two versions of one stored resource.
    fn convert<'a>(
        &'a self,
        from: &'a Kind,
        to: &'a Kind,
        object: Value,
    ) -> BoxFuture<'a, Result<Value, ApiError>> {
        Box::pin(std::future::ready(Ok(convert_locally(from, to, object))))
    }

    /// An object, as fresh as the watch cache and this server's own updates.
    fn get<'a>(&'a self, at: ObjectAt<'a>) -> BoxFuture<'a, Result<Option<Arc<Value>>, ApiError>>;

    /// An object, as the store has it now.
    fn get_live<'a>(
        &'a self,
        at: ObjectAt<'a>,
    ) -> BoxFuture<'a, Result<Option<Arc<Value>>, ApiError>>;

    /// All objects of a resource, as fresh as the watch cache.
    fn list<'a>(
        &'a self,
        group: &'a str,
        plural: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>>;

    /// All objects of a resource, as the store has them now.
    fn list_live<'a>(
        &'a self,
        group: &'a str,
        plural: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>>;

    /// Waits until the watch cache of a resource, if there is one, has all that is in the store now.
    fn catch_up<'a>(
        &'a self,
        _group: &'a str,
        _plural: &'a str,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Updates an object if its `resourceVersion` is current, bypassing admission and validation.
    fn swap<'a>(
        &'a self,
        _at: ObjectAt<'a>,
        _object: &'a Value,
    ) -> BoxFuture<'a, Result<Swapped, ApiError>> {
        Box::pin(std::future::ready(Err(ApiError::internal("these objects are only read"))))
    }

    /// The objects of a resource in a namespace, as fresh as the watch cache.
    fn list_in<'a>(
        &'a self,
        group: &'a str,
        plural: &'a str,
        namespace: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>> {
        Box::pin(async move {
            let mut all = self.list(group, plural).await?;
            all.retain(|object| object["metadata"]["namespace"] == namespace);
            Ok(all)
        })
    }

    /// The EndpointSlices of a Service, as fresh as the watch cache.
    fn slices_of<'a>(
        &'a self,
        namespace: &'a str,
        service: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>> {
        Box::pin(async move {
            let mut all = self.list_in("discovery.k8s.io", "endpointslices", namespace).await?;
            all.retain(|slice| {
                slice["metadata"]["labels"][kijabi_model::well_known::SERVICE_LABEL] == service
            });
            Ok(all)
        })
    }

    /// The pods of a namespace that are on a node, as fresh as the watch cache.
    fn pods_on<'a>(
        &'a self,
        node: &'a str,
        namespace: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>>;
}

/// The outcome of a conditional update.
#[derive(Debug)]
pub(crate) enum Swapped {
    /// The updated object.
    Done(Value),
    /// A conflict, with the current object if it still exists.
    Changed(Option<Value>),
}

/// A reference to an object.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ObjectAt<'a> {
    /// API group, empty for the core group.
    pub(crate) group: &'a str,
    /// The plural, such as `namespaces`.
    pub(crate) plural: &'a str,
    /// The namespace, empty for cluster-scoped objects.
    pub(crate) namespace: &'a str,
    /// The name.
    pub(crate) name: &'a str,
}

/// Converts an object from `from` to `to` without a webhook.
pub(crate) fn convert_locally(from: &Kind, to: &Kind, mut object: Value) -> Value {
    // A custom object only needs the other version's schema applied.
    if from.custom.is_none() && !from.is_storage_form() {
        from.rules().to_storage(&mut object);
    }
    served(to, object)
}

/// Converts a stored object to `kind`, after any webhook conversion.
pub(crate) fn served(kind: &Kind, mut object: Value) -> Value {
    if !kind.is_storage_form() {
        kind.rules().to_served(&mut object);
    }
    object
}

pub(crate) fn is_mirror(pod: &Value) -> bool {
    !pod["metadata"]["annotations"][MIRROR].is_null()
}
