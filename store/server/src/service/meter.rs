//! Attributes a call without keys, or a stream, to its client: for `kijabi kv top`, and for the log
//! of refusals. The KV service has its own [traces](super::trace).

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};

use http::Uri;
use kijabi_proto::usage::Counts;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use super::Connection;
use super::trace::RequestLog;
use crate::security::tls::PeerIdentity;
use crate::store::Store;
use crate::store::credentials::Credentials;
use crate::telemetry::usage::{Client, Listed, Watchers};

/// One call. It is in the request's extensions.
pub(crate) struct Meter {
    log: Arc<RequestLog>,
    uri: Uri,
    remote: Option<SocketAddr>,
    common_name: Option<Arc<str>>,
    /// `None` while auth is off.
    login: Option<(Store, Credentials)>,
    client: OnceLock<Client>,
}

impl Meter {
    pub(crate) fn new<B>(log: Arc<RequestLog>, store: &Store, request: &http::Request<B>) -> Self {
        let extensions = request.extensions();
        let login = store.auth().enabled().then(|| {
            let metadata = MetadataMap::from_headers(request.headers().clone());
            let head = Request::from_parts(metadata, extensions.clone(), ());
            (store.clone(), Credentials::from_request(store, &head))
        });
        Self {
            log,
            uri: request.uri().clone(),
            remote: extensions.get::<Connection>().and_then(|it| it.remote),
            common_name: extensions.get::<PeerIdentity>().map(|it| Arc::clone(&it.common_name)),
            login,
            client: OnceLock::new(),
        }
    }

    /// The first call looks the token up, so a stream calls it before that can expire.
    pub(crate) fn client(&self) -> &Client {
        self.client.get_or_init(|| {
            let user = self.login.as_ref().and_then(|(store, it)| it.token_user(store));
            Client {
                address: self.remote.map(|it| it.ip()),
                user: user.or(self.common_name.clone()),
            }
        })
    }

    fn count(&self, counts: Counts) {
        if self.log.usage.is_sampled() {
            self.log.usage.count(self.client(), None, &counts);
        }
    }

    /// Each message of a stream, such as a renewal, counts as a call.
    pub(crate) fn received(&self, calls: u64, received_bytes: u64) {
        self.count(Counts { calls, received_bytes, ..Counts::default() });
    }

    pub(crate) fn sent(&self, sent_bytes: u64) {
        self.count(Counts { sent_bytes, ..Counts::default() });
    }

    pub(crate) fn refused(&self, status: &Status) {
        self.count(Counts { refusals: 1, ..Counts::default() });
        let user = self.client().user.as_deref();
        self.log.log_if_denied(self.uri.path(), self.remote, user, None, status);
    }

    pub(crate) fn list(&self, stream: Weak<dyn Watchers>) -> Listed {
        self.log.usage.list(self.client().clone(), stream)
    }
}
