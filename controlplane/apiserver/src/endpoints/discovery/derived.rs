//! A cached value computed from the served kinds, such as a discovery document.
//!
//! It is computed when it is first asked for after a change, so it is never older than the kinds. With many
//! custom resources that takes seconds: it runs on a blocking thread, and only once at a time.

use std::sync::Arc;

use kijabi_common::tasks;
use kijabi_kinds::catalogue::Catalogue;
use tokio::sync::Mutex;

use super::RemoteVersion;
use crate::base::status::ApiError;

/// The APIs of the cluster at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Apis {
    /// The local kinds.
    pub(crate) kinds: Arc<Catalogue>,
    /// The aggregated group versions.
    pub(crate) remote: Arc<Vec<RemoteVersion>>,
}

/// A value and the APIs that it was computed from.
#[derive(Debug)]
pub(crate) struct Derived<T>(Arc<Mutex<Option<(Apis, T)>>>);

impl<T> Default for Derived<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Clone + Send + 'static> Derived<T> {
    /// The value for `apis`. `make` also gets the previous value, to reuse its parts.
    pub(crate) async fn of(
        &self,
        apis: &Apis,
        make: impl FnOnce(&Apis, Option<T>) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let mut slot = self.0.clone().lock_owned().await;
        if let Some((of, made)) = &*slot
            && Arc::ptr_eq(&of.kinds, &apis.kinds)
            && of.remote == apis.remote
        {
            return Ok(made.clone());
        }
        let apis = apis.clone();
        // The thread owns the lock, so the result is kept even if the client has gone.
        let making = tasks::blocking(move || {
            let made = make(&apis, slot.take().map(|(_, before)| before));
            *slot = Some((apis, made.clone()));
            made
        });
        making.await.map_err(ApiError::internal)
    }
}
