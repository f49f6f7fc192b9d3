//! Authenticates a watch stream's client for each new watcher. As in etcd, existing watchers
//! continue after the token expires.

use kijabi_machine::Caller;
use kijabi_proto::EtcdError;
use tonic::Status;

use crate::base::error::Error;
use crate::security::auth::Rpc;
use crate::store::Store;
use crate::store::credentials::Credentials;

/// Is told of each watcher that is refused for its credentials or rights.
type OnRefusal = Box<dyn Fn(&Status) + Send + Sync>;

/// The credentials of a watch stream.
pub(crate) struct StreamAuth(Option<(Store, Credentials, OnRefusal)>);

impl StreamAuth {
    pub(crate) fn new(store: Store, credentials: Credentials, on_refusal: OnRefusal) -> Self {
        Self(Some((store, credentials, on_refusal)))
    }

    /// Authenticates as the member itself.
    #[cfg(test)]
    pub(super) fn member() -> Self {
        Self(None)
    }

    pub(super) fn refused(&self, error: EtcdError) {
        if let Some((.., on_refusal)) = &self.0 {
            on_refusal(&error.into());
        }
    }

    /// Authenticates the caller now.
    pub(super) async fn caller(&self) -> Result<Caller, Error> {
        match &self.0 {
            Some((store, credentials, _)) => credentials.caller(store, Rpc::Watch).await,
            None => Ok(Caller::Member),
        }
    }
}
