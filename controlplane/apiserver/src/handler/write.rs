//! The last step of a create or an update: from the final object to the store and the response.
//!
//! A pod's JSON tree is many times the size of its text. If each request kept its trees while it
//! waited for the store, a busy server would allocate and free memory that has left the CPU's
//! caches. So the tree is dropped before the wait, unless the response needs it.

use std::sync::Arc;

use http::StatusCode;
use kijabi_meta::objectmeta;
use serde_json::Value;

use super::{Call, Handlers};
use crate::cache::{Entry, PendingWrite};
use crate::exchange::Response;
use crate::status::ApiError;
use crate::storage::{Cas, Key, Record, Revision};

/// An object that is ready for the store.
pub(super) struct PreparedWrite {
    write: Arc<PendingWrite>,
    /// Kept if the response is not the stored JSON.
    object: Option<Value>,
}

impl PreparedWrite {
    pub(super) fn stored(&self) -> Vec<u8> {
        self.write.stored()
    }
}

/// The object after a request, or as it was when it was removed.
#[derive(Debug)]
pub(super) enum Written {
    Object(Value),
    /// Only if its bytes are what the client asked for.
    Encoded(Arc<Entry>),
}

impl Written {
    pub(super) fn at(mut object: Value, revision: Revision) -> Self {
        objectmeta::set(&mut object, "resourceVersion", revision.to_string().into());
        Self::Object(object)
    }

    pub(super) fn into_object(self) -> Value {
        match self {
            Self::Object(object) => object,
            Self::Encoded(entry) => entry.object(),
        }
    }

    pub(super) fn response(&self, call: &Call, status: StatusCode) -> Result<Response, ApiError> {
        match self {
            Self::Object(object) => call.output.object(status, &call.kind, object),
            Self::Encoded(entry) => Ok(call.output.verbatim(status, entry)),
        }
    }
}

impl Handlers {
    /// Converts an object to its storage version and encodes it.
    pub(super) async fn prepare_write(
        &self,
        call: &Call,
        name: &str,
        object: Value,
    ) -> Result<PreparedWrite, ApiError> {
        let stored = self.registry().stored(&call.kind, &object).await?;
        let write = self.registry().cache(&call.kind)?.begin_write(&call.namespace, name, &stored);
        let object = (!call.output.is_verbatim(&call.kind)).then_some(object);
        Ok(PreparedWrite { write, object })
    }

    /// Writes if the key is at `expected` (0: absent); the inner error is what the store has instead.
    pub(super) async fn write(
        &self,
        call: &Call,
        key: &Key,
        expected: Revision,
        lease: i64,
        prepared: PreparedWrite,
    ) -> Result<Result<Written, Option<Record>>, ApiError> {
        let outcome = self.registry().client().replace(key, expected, prepared.stored(), lease);
        Ok(self.finish_write(call, outcome.await?, prepared).await)
    }

    /// Tells the cache of a write that the store has taken.
    pub(super) async fn finish_write(
        &self,
        call: &Call,
        outcome: Cas,
        PreparedWrite { write, object }: PreparedWrite,
    ) -> Result<Written, Option<Record>> {
        let revision = match outcome {
            Cas::Done(revision) => revision,
            Cas::Changed(record) => return Err(record),
        };
        let entry = write.commit(revision);
        self.registry().settle(&call.kind, revision).await;
        Ok(object.map_or(Written::Encoded(entry), |object| Written::at(object, revision)))
    }
}
