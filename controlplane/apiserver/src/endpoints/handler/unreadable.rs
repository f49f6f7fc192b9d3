//! Deletion of an object that cannot be decrypted or decoded, without finalizers and admission.

use http::StatusCode;

use super::delete::status_response;
use super::{Call, Handlers};
use crate::backend::registry::Registry;
use crate::backend::storage::Cas;
use crate::base::exchange::Response;
use crate::base::request::RequestInfo;
use crate::base::status::{ApiError, Status};

impl Handlers {
    pub(super) async fn delete_unreadable(
        &self,
        call: &Call,
        dry_run: bool,
    ) -> Result<Response, ApiError> {
        call.warnings.annotate("apiserver.k8s.io/unsafe-delete-ignore-read-error", "");
        if let Some(authorizer) = self.authorizer() {
            let info =
                RequestInfo { verb: "unsafe-delete-ignore-read-errors", ..call.info.clone() };
            authorizer.authorize(&call.user, &info).await?;
        }
        let (store, key) =
            (self.registry().client(), Registry::key(&call.kind, &call.namespace, &call.name)?);
        // A KMS plugin that does not answer fails this read, so an outage deletes nothing.
        let record = store.get(&key).await?.0.ok_or_else(|| call.not_found())?;
        if record.object().is_ok() {
            let why = "unsafe deletion is not allowed because the object is decodable from storage";
            return Err(ApiError::conflict(call.resource(), &call.name, why));
        }
        if !dry_run {
            super::completion::begin_writes();
            if let Cas::Changed(_) = store.delete(&key, record.revision).await? {
                return Err(ApiError::modified(call.resource(), &call.name));
            }
            tracing::warn!(%key, user = call.user.name, "deleted an object that could not be read");
        }
        Ok(status_response(call, StatusCode::OK, &Status::deleted(call.resource(), &call.name, "")))
    }
}
