//! DELETE of a collection, which deletes each selected object individually. Objects that are
//! already gone are ignored, and those created meanwhile stay.

use futures::{StreamExt as _, TryStreamExt as _};
use kijabi_model::field::FieldError;

use super::list::Page;
use super::options::{ListOptions, UNSAFE_DELETE};
use super::{Call, Handlers, delete};
use crate::base::body::RequestBody;
use crate::base::exchange::Response;
use crate::base::limits::DELETE_COLLECTION_WORKERS;
use crate::base::status::ApiError;

impl Handlers {
    pub(super) async fn delete_collection(
        &self,
        call: &Call,
        body: RequestBody,
    ) -> Result<Response, ApiError> {
        let list = ListOptions::parse(&call.kind, &call.namespace, &call.info.query, false)?;
        let options = delete::delete_options(call, body).await?;
        if options.is_unsafe {
            let detail =
                "is not allowed with DELETECOLLECTION, try again after removing the option";
            return Err(ApiError::invalid_options(
                "DeleteOptions",
                &[FieldError::invalid(UNSAFE_DELETE, &true.into(), detail)],
            ));
        }
        let Page { entries, meta } = self.page(&call.kind, &list).await?;
        let entries = self.convertible(&call.kind, &list, entries).await?;
        let names: Vec<String> = entries.map(|entry| entry.name().to_owned()).await?;
        let options = &options;
        futures::stream::iter(names)
            .map(|name| async move {
                match self.remove(call, &name, options).await {
                    Err(error) if error.reason() == "NotFound" => Ok(()),
                    other => other.map(|_| ()),
                }
            })
            .buffer_unordered(DELETE_COLLECTION_WORKERS)
            .try_collect::<Vec<()>>()
            .await?;
        call.output.send_list(&call.kind, &meta, self.stored_items(entries)).await
    }
}
