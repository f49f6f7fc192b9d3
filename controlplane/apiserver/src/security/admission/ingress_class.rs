//! DefaultIngressClass: an Ingress without a class gets the default one, or the newest of several
//! defaults.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use kijabi_model::well_known::INGRESS_CLASS as OLD_CLASS;
use parking_lot::RwLock;
use serde_json::Value;

use super::{Attributes, Operation, Plugin};
use crate::backend::cache::View;
use crate::base::status::ApiError;

const IS_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";

/// The default classes and their creation timestamps.
#[derive(Debug, Default)]
pub(crate) struct DefaultClasses(RwLock<BTreeMap<Box<str>, String>>);

impl DefaultClasses {
    fn newest(&self) -> Option<String> {
        let all = self.0.read();
        let newest = all.iter().min_by_key(|(name, created)| (Reverse(*created), *name));
        newest.map(|(name, _)| name.to_string())
    }
}

impl View for DefaultClasses {
    fn replace(&self, objects: &[(&str, Value)]) {
        let fresh = Self::default();
        for (name, object) in objects {
            fresh.change(name, Some(object));
        }
        *self.0.write() = fresh.0.into_inner();
    }

    fn change(&self, place: &str, object: Option<&Value>) {
        let metadata = object.map(|class| &class["metadata"]);
        match metadata.filter(|it| it["annotations"][IS_DEFAULT] == "true") {
            Some(metadata) => {
                let created = metadata["creationTimestamp"].as_str().unwrap_or_default();
                self.0.write().insert(place.into(), created.to_owned());
            }
            None => drop(self.0.write().remove(place)),
        }
    }
}

pub(super) struct DefaultIngressClass {
    classes: Arc<DefaultClasses>,
}

impl DefaultIngressClass {
    pub(super) fn new(classes: Arc<DefaultClasses>) -> Self {
        Self { classes }
    }
}

impl Plugin for DefaultIngressClass {
    fn name(&self) -> &'static str {
        "DefaultIngressClass"
    }

    fn handles(&self, operation: Operation) -> bool {
        operation == Operation::Create
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let has_class = !object["spec"]["ingressClassName"].is_null()
            || !object["metadata"]["annotations"][OLD_CLASS].is_null();
        if attributes.is_object("networking.k8s.io", "ingresses")
            && !has_class
            && let Some(class) = self.classes.newest()
        {
            object["spec"]["ingressClassName"] = class.into();
        }
        Box::pin(std::future::ready(Ok(())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::user::User;
    use kijabi_kinds::catalogue::KINDS;
    use serde_json::json;

    #[tokio::test]
    async fn an_ingress_without_a_class_gets_the_newest_default() {
        let classes = Arc::new(DefaultClasses::default());
        let plugin = DefaultIngressClass::new(classes.clone());
        let kind = KINDS.iter().find(|kind| kind.plural == "ingresses").unwrap();
        let user = User::default();
        let attributes = Attributes::new(&user, Operation::Create, kind);
        let given = async |mut ingress: Value| {
            plugin.admit(&attributes, &mut ingress).await.unwrap();
            ingress["spec"]["ingressClassName"].clone()
        };
        assert_eq!(given(json!({"spec": {}})).await, Value::Null);
        let class = |default: &str, created: &str| json!({"metadata": {"annotations": {IS_DEFAULT: default}, "creationTimestamp": created}});
        classes.replace(&[
            ("old", class("true", "2026-01-01T00:00:00Z")),
            ("b", class("true", "2026-01-02T00:00:00Z")),
            ("a", class("true", "2026-01-02T00:00:00Z")),
            ("no", class("false", "2026-01-03T00:00:00Z")),
        ]);
        assert_eq!(given(json!({"spec": {}})).await, "a");
        assert_eq!(given(json!({"spec": {"ingressClassName": "no"}})).await, "no");
        let old = json!({"metadata": {"annotations": {OLD_CLASS: "x"}}, "spec": {}});
        assert_eq!(given(old).await, Value::Null);
        classes.change("a", Some(&class("false", "2026-01-02T00:00:00Z")));
        classes.change("b", None);
        assert_eq!(given(json!({"spec": {}})).await, "old");
    }
}
