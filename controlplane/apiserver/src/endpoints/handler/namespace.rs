//! Deletes a namespace by marking it Terminating, for the namespace controller to empty. It is
//! removed when both `metadata.finalizers` and `spec.finalizers` are empty.

use kijabi_model::objectmeta;
use serde_json::Value;

use super::change::{GuaranteedUpdate, Rules};
use super::deletion::{Removed, check_preconditions};
use super::managed::Tracking;
use super::options::{DeleteOptions, WriteOptions};
use super::{Call, Handlers, is_terminating, timestamp};
use crate::base::status::ApiError;
use crate::security::admission::Operation;

impl Handlers {
    pub(super) async fn delete_namespace(
        &self,
        call: &Call,
        options: &DeleteOptions,
    ) -> Result<Removed, ApiError> {
        let present = self.live(call).await?;
        check_preconditions(&call.kind, &present, options)?;
        let attributes =
            call.attributes(Operation::Delete, &call.name, Some(&present), options.dry_run);
        self.admission().delete(&attributes.with_options(&options.object)).await?;
        let held = |object: &Value| {
            object["spec"]["finalizers"].as_array().is_some_and(|all| !all.is_empty())
        };
        if is_terminating(&present) && !held(&present) {
            return self.remove(call, &call.name, options).await;
        }
        let mut try_update = |old: &Value| {
            check_preconditions(&call.kind, old, options)?;
            let mut new = old.clone();
            if !is_terminating(old) {
                objectmeta::set(&mut new, "deletionTimestamp", timestamp().into());
            }
            new["status"]["phase"] = "Terminating".into();
            Ok(new)
        };
        let write = WriteOptions { dry_run: options.dry_run, ..WriteOptions::default() };
        let change = GuaranteedUpdate {
            call,
            options: &write,
            rules: Rules::Own,
            tracking: Tracking::None,
            try_update: &mut try_update,
        };
        let changed = self.change(change).await?.ok_or_else(|| call.not_found())?;
        Ok(Removed { object: changed, gone: false })
    }
}
