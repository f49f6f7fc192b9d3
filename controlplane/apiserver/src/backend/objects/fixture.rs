//! In-memory objects for tests of admission and authentication. An object's `kind` field holds its
//! plural resource name.

use std::sync::Arc;

use futures::future::BoxFuture;
use serde_json::Value;

use super::{ObjectAt, Objects};
use crate::base::status::ApiError;

#[derive(Debug, Default)]
pub(crate) struct Fixture {
    pub(crate) cached: Vec<Arc<Value>>,
    /// What a read of the store finds although the cache has not heard of it.
    pub(crate) unheard: Option<Arc<Value>>,
    /// Fails the test at any read but that of one object from the cache.
    pub(crate) is_get_only: bool,
}

impl Fixture {
    pub(crate) fn new(objects: Vec<Value>) -> Self {
        Self { cached: objects.into_iter().map(Arc::new).collect(), ..Self::default() }
    }

    fn find(&self, at: ObjectAt<'_>) -> Option<Arc<Value>> {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let is = |object: &&Arc<Value>| {
            let meta = &object["metadata"];
            object["kind"] == at.plural
                && text(&meta["namespace"]) == at.namespace
                && text(&meta["name"]) == at.name
        };
        self.cached.iter().find(is).cloned()
    }
}

impl Objects for Fixture {
    fn get<'a>(&'a self, at: ObjectAt<'a>) -> BoxFuture<'a, Result<Option<Arc<Value>>, ApiError>> {
        Box::pin(std::future::ready(Ok(self.find(at))))
    }

    fn get_live<'a>(
        &'a self,
        at: ObjectAt<'a>,
    ) -> BoxFuture<'a, Result<Option<Arc<Value>>, ApiError>> {
        assert!(!self.is_get_only, "the store was read");
        Box::pin(std::future::ready(Ok(self.find(at).or_else(|| self.unheard.clone()))))
    }

    fn list<'a>(
        &'a self,
        _group: &'a str,
        plural: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>> {
        assert!(!self.is_get_only, "objects were listed");
        let all = self.cached.iter().filter(|object| object["kind"] == plural).cloned().collect();
        Box::pin(std::future::ready(Ok(all)))
    }

    fn list_live<'a>(
        &'a self,
        group: &'a str,
        plural: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>> {
        self.list(group, plural)
    }

    fn pods_on<'a>(
        &'a self,
        node: &'a str,
        namespace: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Arc<Value>>, ApiError>> {
        Box::pin(async move {
            let mut pods = self.list("", "pods").await?;
            pods.retain(|pod| {
                pod["spec"]["nodeName"] == node && pod["metadata"]["namespace"] == namespace
            });
            Ok(pods)
        })
    }
}
