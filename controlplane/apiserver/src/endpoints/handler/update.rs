//! PUT of an object or a subresource. For a few kinds, such as Leases, it creates a missing object.

use http::StatusCode;
use serde_json::Value;

use super::change::{GuaranteedUpdate, Rules};
use super::managed::{self, Tracking};
use super::options::WriteOptions;
use super::{Call, Handlers, decode, folded};
use crate::base::body::RequestBody;
use crate::base::exchange::Response;
use crate::base::status::ApiError;

impl Handlers {
    pub(super) async fn put(&self, call: &Call, body: RequestBody) -> Result<Response, ApiError> {
        let options = WriteOptions::parse(&call.info.query, "UpdateOptions", false)?;
        let expected = decode::expected(&call.kind);
        let mut object = decode::read(call, body, expected, options.field_validation).await?;
        decode::match_namespace(call, &mut object)?;
        decode::match_name(call, &object)?;
        let had_labels = super::create::has_labels(&object);
        call.kind.default_at(&mut object, call.level);
        let rules = rules_of(call.subresource());
        let mut try_update = |_: &Value| Ok(object.clone());
        let change = GuaranteedUpdate {
            call,
            options: &options,
            rules,
            tracking: Tracking::Update,
            try_update: &mut try_update,
        };
        if let Some(changed) = self.change_folded(change, folded::of_put(call)).await? {
            return changed.response(call, StatusCode::OK);
        }
        if rules != Rules::Object || !call.kind.rules().may_create_on_update() {
            return Err(call.not_found());
        }
        managed::created(call, &options, &mut object);
        self.authorize_create(call).await?;
        let created = self.insert(call, &options, object, had_labels).await?;
        created.response(call, StatusCode::CREATED)
    }
}

/// The update strategy of a subresource.
pub(super) fn rules_of(subresource: &str) -> Rules {
    match subresource {
        "status" => Rules::Status,
        "approval" => Rules::Approval,
        "ephemeralcontainers" => Rules::Ephemeral,
        "resize" => Rules::Resize,
        "finalize" => Rules::Finalize,
        _ => Rules::Object,
    }
}
