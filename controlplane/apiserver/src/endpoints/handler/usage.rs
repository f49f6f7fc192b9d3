//! GET and LIST of `metrics.k8s.io`.

use http::StatusCode;
use serde_json::Value;

use super::options::ListOptions;
use super::{Call, Handlers};
use crate::backend::cache::Selection;
use crate::base::exchange::Response;
use crate::base::status::{ApiError, GroupResource};
use crate::endpoints::negotiate::{Items, ListMeta};

const GROUP: &str = "metrics.k8s.io";

pub(super) fn is_measured(call: &Call) -> bool {
    call.kind.group == GROUP
}

impl Handlers {
    /// One NodeMetrics or PodMetrics.
    pub(super) async fn get_usage(&self, call: &Call) -> Result<Response, ApiError> {
        let selection = Selection::named(&call.namespace, &call.name);
        let found = self.usage(call, &selection).await?;
        let Some(item) = found.first() else {
            let place = match call.namespace.as_str() {
                "" => call.name.clone(),
                namespace => format!("{namespace}/{}", call.name),
            };
            let resource = call.kind.kind.to_lowercase();
            return Err(ApiError::not_found(GroupResource::new(GROUP, &resource), &place));
        };
        call.output.object(StatusCode::OK, &call.kind, item)
    }

    /// A list of NodeMetrics or PodMetrics.
    pub(super) async fn list_usage(&self, call: &Call) -> Result<Response, ApiError> {
        let options = ListOptions::parse(&call.kind, &call.namespace, &call.info.query, false)?;
        let items = self.usage(call, &options.selection).await?;
        call.output.send_list(&call.kind, &ListMeta::default(), Items::made(items)).await
    }

    async fn usage(&self, call: &Call, selection: &Selection) -> Result<Vec<Value>, ApiError> {
        let usage = self.0.usage.as_ref().ok_or_else(ApiError::unknown_resource)?;
        let mut items = if call.kind.namespaced {
            usage.of_pods(selection).await
        } else {
            usage.of_nodes(selection).await
        }?;
        for item in &mut items {
            item["apiVersion"] = call.kind.api_version().into();
        }
        Ok(items)
    }
}
