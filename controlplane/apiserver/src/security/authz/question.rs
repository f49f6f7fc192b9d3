//! What the `spec` of a SubjectAccessReview asks, as the authorizers take it.

use serde_json::Value;

use crate::base::request::RequestInfo;

/// The verbs of requests, which is what the node authorizer goes by.
const VERBS: [&str; 8] =
    ["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];

/// The verb and the request that are asked about.
pub(crate) fn access_question(spec: &Value) -> (&str, RequestInfo) {
    let path = &spec["nonResourceAttributes"];
    if !path.is_null() {
        let asked = path["path"].as_str().unwrap_or_default();
        let info = RequestInfo { path: asked.into(), ..RequestInfo::default() };
        return (path["verb"].as_str().unwrap_or_default(), info);
    }
    let resource = &spec["resourceAttributes"];
    let text = |field: &str| resource[field].as_str().unwrap_or_default().to_owned();
    let verb = resource["verb"].as_str().unwrap_or_default();
    let of_request = VERBS.iter().copied().find(|one| *one == verb).unwrap_or_default();
    let info = RequestInfo {
        is_resource: true,
        verb: of_request,
        api_group: text("group"),
        api_version: text("version"),
        namespace: text("namespace"),
        resource: text("resource"),
        subresource: text("subresource"),
        name: text("name"),
        ..RequestInfo::default()
    };
    (verb, info)
}
