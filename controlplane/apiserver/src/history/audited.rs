//! Maps requests below `/history` to the resources that they read or change, for the audit policy.

use super::content::SECRETS;
use super::routes::{
    CHANGES_PATH, DUMP_PATH, FAILURES_PATH, GROUP, HistoryRoutes, TRASH_PATH, permission,
    read_permission,
};
use super::trash::{CLAIMS, VOLUMES};
use crate::base::request::RequestInfo;
use crate::base::user::User;

impl HistoryRoutes {
    /// The equivalent resource request, if there is one. A read across resources is a list of `*`.
    pub(crate) async fn audited_as(
        &self,
        info: &RequestInfo,
        user: Option<&User>,
    ) -> Option<RequestInfo> {
        let given = |name| info.query.get(name).unwrap_or_default();
        let (namespace, id) = (given("namespace"), given("id"));
        Some(match (info.verb, info.path.as_str()) {
            ("get", FAILURES_PATH) => super::failures::log_permission(""),
            ("get", DUMP_PATH) => permission("list", "*", "*", "", ""),
            ("get", TRASH_PATH) if !id.is_empty() && given("resource") == VOLUMES => {
                permission("get", "", CLAIMS, namespace, "")
            }
            ("get", TRASH_PATH) if !id.is_empty() => {
                // Requests without credentials must not cause reads of the store.
                let trash = self.reader.as_deref().and_then(|it| it.trash.get());
                let name = match trash.filter(|_| user.is_some_and(|it| !it.is_anonymous())) {
                    Some(trash) => Box::pin(trash.secret_name(namespace, id)).await,
                    None => None,
                };
                permission("get", "", SECRETS, namespace, &name.unwrap_or_default())
            }
            ("get", TRASH_PATH) if given("resource") == VOLUMES || !given("node").is_empty() => {
                permission("list", "", VOLUMES, "", given("name"))
            }
            ("get", TRASH_PATH) => permission("list", "", SECRETS, namespace, given("name")),
            ("post", TRASH_PATH) if !id.is_empty() => permission("create", "", VOLUMES, "", id),
            ("post" | "put", TRASH_PATH) => permission("update", GROUP, "trash", "", ""),
            ("delete", TRASH_PATH) => permission("delete", GROUP, "trash", namespace, ""),
            ("get", CHANGES_PATH) if given("resource").is_empty() => {
                permission("list", "*", "*", namespace, "")
            }
            ("get", CHANGES_PATH) => {
                read_permission(&self.registry.catalogue(), &self.subject(info).ok()?)
            }
            ("delete", CHANGES_PATH) => {
                permission("delete", GROUP, "changes", &self.subject(info).ok()?.namespace, "")
            }
            _ => return None,
        })
    }
}
