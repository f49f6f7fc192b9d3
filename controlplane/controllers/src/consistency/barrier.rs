//! Finds out whether a cache is current, for decisions that rest on an object's absence.
//!
//! A cache at some resource version lacks only objects that were written later. Kijabi's API server
//! lists just those (`changedAfter`); other servers ignore the parameter and list all. A current
//! cache may still hold deleted objects.

use std::time::Duration;

use kijabi_client::Cache;
use kijabi_client::cache::version_of;
use kijabi_client::limits::LIST_PAGE_OBJECTS;
use kijabi_common::backoff::Backoff;
use kube::api::{ApiResource, DynamicObject, ListParams, ObjectList, ObjectMeta};
use kube::core::{PartialObjectMeta, Request};
use kube::{Client, Resource};

use crate::error::{Error, code_of, message_of};

/// How long a list, or the wait for a late watch, holds a worker.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(10);
const POLL: Backoff = Backoff { min: Duration::from_millis(2), max: Duration::from_millis(100) };

type Visit<'a> = dyn FnMut(ObjectMeta) + Send + 'a;

/// What a list says about the objects that a copy of a resource lacks.
#[derive(Default)]
pub(crate) struct Unseen {
    /// The list's resource version.
    pub(crate) listed: u64,
    /// Of the object that was written last.
    pub(crate) newest_name: String,
    newest: u64,
}

impl Unseen {
    /// Waits until a `version` like [`Cache::version`] shows that the copy has these objects.
    pub(crate) async fn wait(
        &self,
        resource: &ApiResource,
        version: &(dyn Fn() -> u64 + Sync),
        most: Duration,
    ) -> Result<(), Error> {
        let reached = async {
            let mut pause = POLL.min;
            while version() < self.newest {
                tokio::time::sleep(pause).await;
                pause = POLL.after(pause);
            }
        };
        let late = |_| Error::Retry(format!("the watch of {} is late", resource.plural));
        tokio::time::timeout(most, reached).await.map_err(late)
    }
}

/// Waits until a cache of all objects of a kind has those that `namespace` has now.
pub(crate) async fn wait<K: Resource<DynamicType = ()> + Send + Sync + 'static>(
    client: &Client,
    cache: &Cache<K>,
    namespace: &str,
) -> Result<(), Error> {
    let resource = ApiResource::erase::<K>(&());
    let unseen = unseen(client, &resource, namespace, cache.version()).await?;
    unseen.wait(&resource, &|| cache.version(), WAIT_MAX).await
}

/// Lists the objects of `namespace` that a copy at `version` lacks.
pub(crate) async fn unseen(
    client: &Client,
    resource: &ApiResource,
    namespace: &str,
    version: u64,
) -> Result<Unseen, Error> {
    let mut unseen = Unseen::default();
    let mut note = |meta: ObjectMeta| {
        if version_of(&meta) > unseen.newest {
            (unseen.newest, unseen.newest_name) =
                (version_of(&meta), meta.name.unwrap_or_default());
        }
    };
    let listed = list_in_time(client, resource, namespace, version, &mut note).await?;
    Ok(Unseen { listed, ..unseen })
}

/// Visits at least the objects that a cache at `version` lacks; in all namespaces if `namespace` is
/// empty. A kind that is not served has none.
pub(crate) async fn each_unseen(
    client: &Client,
    resource: &ApiResource,
    namespace: &str,
    version: u64,
    visit: &mut Visit<'_>,
) -> Result<(), Error> {
    list_in_time(client, resource, namespace, version, visit).await.map(drop)
}

/// Returns the list's resource version, or `version` if the kind is not served.
async fn list_in_time(
    client: &Client,
    resource: &ApiResource,
    namespace: &str,
    version: u64,
    visit: &mut Visit<'_>,
) -> Result<u64, Error> {
    let path = DynamicObject::url_path(resource, (!namespace.is_empty()).then_some(namespace));
    let list = Box::pin(list(client, &path, version, visit));
    let why = match tokio::time::timeout(WAIT_MAX, list).await {
        Ok(Ok(listed)) => return Ok(listed),
        Ok(Err(error)) if code_of(&error) == 404 => return Ok(version),
        Ok(Err(error)) => message_of(&error),
        Err(elapsed) => elapsed.to_string(),
    };
    Err(Error::Retry(format!("cannot list {}: {why}", resource.plural)))
}

async fn list(
    client: &Client,
    path: &str,
    version: u64,
    visit: &mut Visit<'_>,
) -> kube::Result<u64> {
    let mut params = ListParams::default().limit(LIST_PAGE_OBJECTS);
    loop {
        let mut request =
            Request::new(path).list_metadata(&params).map_err(kube::Error::BuildRequest)?;
        let uri = format!("{}&changedAfter={version}", request.uri()).parse::<http::Uri>();
        *request.uri_mut() = uri.map_err(|error| kube::Error::HttpError(error.into()))?;
        let page: ObjectList<PartialObjectMeta<DynamicObject>> = client.request(request).await?;
        for object in page.items {
            visit(object.metadata);
        }
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(page.metadata.resource_version.and_then(|it| it.parse().ok()).unwrap_or(0));
        }
    }
}
