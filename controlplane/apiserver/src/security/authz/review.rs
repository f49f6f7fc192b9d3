//! Converts a SubjectAccessReview's `spec` to authorization attributes.

use serde_json::Value;

use crate::base::request::RequestInfo;

/// The request verbs, which the node authorizer needs in `RequestInfo`.
const VERBS: [&str; 8] =
    ["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];

/// The review's verb and request attributes.
pub(crate) fn review_attributes(spec: &Value) -> (&str, RequestInfo) {
    let path = &spec["nonResourceAttributes"];
    if !path.is_null() {
        let url = path["path"].as_str().unwrap_or_default();
        let info = RequestInfo { path: url.into(), ..RequestInfo::default() };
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
