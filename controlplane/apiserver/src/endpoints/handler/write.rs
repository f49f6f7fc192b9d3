//! The last step of a create or an update: from the final object to the store and the response.
//!
//! A pod's JSON tree is many times the size of its text. If each request kept its trees while it
//! waited for the store, a busy server would allocate and free memory that has left the CPU's
//! caches. So the tree is dropped before the wait, unless the response needs it.

use std::sync::Arc;

use http::StatusCode;
use kijabi_model::codec::fold::Fold;
use kijabi_model::objectmeta;
use serde_json::Value;

use super::patch::PatchType;
use super::{Call, Handlers};
use crate::backend::cache::{Entry, PendingWrite};
use crate::backend::storage::{
    Cas, Key, Record, Revision, StoreError, encode, encode_as_kubernetes, parse,
};
use crate::base::exchange::Response;
use crate::base::status::ApiError;

/// An object that is ready for the store.
pub(super) struct PreparedWrite {
    write: Arc<PendingWrite>,
    /// Kept if the response is not the stored JSON, unless it is folded.
    object: Option<Value>,
    /// What is stored in place of `write`, which the store has refused as too large.
    smaller: Option<Vec<u8>>,
}

impl PreparedWrite {
    pub(super) fn stored(&self) -> Vec<u8> {
        self.smaller.clone().unwrap_or_else(|| self.write.stored())
    }

    /// Moves on to the next smaller form, if there is one: kube-apiserver's encoding, then the same
    /// without managed fields. As in Kubernetes, an apply never gives those up.
    pub(super) fn shrink(&mut self, call: &Call) -> bool {
        let refused = self.stored().len();
        let Ok(mut stored) = parse(&self.write.stored()) else { return false };
        let smaller = |object: &Value| {
            let own = call.kind.custom.is_none().then(|| encode_as_kubernetes(object)).flatten();
            own.into_iter().chain([encode(object)]).find(|bytes| bytes.len() < refused)
        };
        let shown = self.object.get_or_insert_with(|| stored.clone());
        self.smaller = smaller(&stored);
        if self.smaller.is_none() && !matches!(PatchType::of(call), Ok(PatchType::Apply)) {
            objectmeta::set(shown, "managedFields", Value::Null);
            objectmeta::set(&mut stored, "managedFields", Value::Null);
            self.smaller = smaller(&stored);
        }
        self.smaller.is_some()
    }
}

/// The object after a request, or as it was when it was removed.
#[derive(Clone, Debug)]
pub(super) enum Written {
    Object(Value),
    /// Only for a kind in its storage form.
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

    pub(super) fn response(self, call: &Call, status: StatusCode) -> Result<Response, ApiError> {
        match self {
            Self::Object(object) => {
                call.output.object(status, &call.kind, &call.output.trimmed(object))
            }
            Self::Encoded(entry) => call.output.entry(status, &call.kind, &entry),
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
        fold: Option<Fold>,
    ) -> Result<PreparedWrite, ApiError> {
        let stored = self.registry().stored(&call.kind, &object).await?;
        let cache = self.registry().cache(&call.kind)?;
        let write =
            cache.begin_folded_write(&call.namespace, name, &stored, fold.unwrap_or(Fold::NOTHING));
        let object = (fold.is_none() && !call.output.is_verbatim(&call.kind)).then_some(object);
        Ok(PreparedWrite { write, object, smaller: None })
    }

    /// Writes if the key is at `expected` (0: absent); the inner error is what the store has instead.
    pub(super) async fn write(
        &self,
        call: &Call,
        key: &Key,
        expected: Revision,
        lease: i64,
        mut prepared: PreparedWrite,
    ) -> Result<Result<Written, Option<Record>>, ApiError> {
        loop {
            match self.registry().client().replace(key, expected, prepared.stored(), lease).await {
                Err(StoreError::TooLarge(_)) if prepared.shrink(call) => {}
                outcome => return Ok(self.finish_write(call, outcome?, prepared).await),
            }
        }
    }

    /// Tells the cache of a write that the store has taken.
    pub(super) async fn finish_write(
        &self,
        call: &Call,
        outcome: Cas,
        PreparedWrite { write, object, smaller }: PreparedWrite,
    ) -> Result<Written, Option<Record>> {
        let revision = match outcome {
            Cas::Done(revision) => revision,
            Cas::Changed(record) => return Err(record),
        };
        let entry = smaller.is_none().then(|| write.commit(revision));
        self.registry().settle(&call.kind, revision).await;
        Ok(match (object, entry) {
            (None, Some(entry)) => Written::Encoded(entry),
            (object, _) => Written::at(object.unwrap_or_default(), revision),
        })
    }
}
