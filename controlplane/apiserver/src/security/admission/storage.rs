//! The DefaultStorageClass, StorageObjectInUseProtection and PersistentVolumeClaimResize plugins.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use kijabi_kinds::kinds::persistentvolumeclaim::{class_of, names_class};
use kijabi_kinds::kinds::storageclass::is_default;
use kijabi_model::pod_resources::amount;
use parking_lot::RwLock;
use serde_json::{Value, json};

use super::{Attributes, ObjectAt, Objects, Operation, Plugin};
use crate::backend::cache::View;
use crate::base::status::ApiError;

const CLAIMS: &str = "persistentvolumeclaims";
/// The group, resource and finalizer of each protected kind.
const PROTECTED: [(&str, &str, &str); 3] = [
    ("", CLAIMS, "kubernetes.io/pvc-protection"),
    ("", "persistentvolumes", "kubernetes.io/pv-protection"),
    ("storage.k8s.io", "volumeattributesclasses", "kubernetes.io/vac-protection"),
];

/// All classes by name.
#[derive(Debug, Default)]
pub(crate) struct StorageClasses(RwLock<BTreeMap<Box<str>, Class>>);

#[derive(Clone, Debug)]
struct Class {
    /// The newest of several default classes wins.
    created: Box<str>,
    is_default: bool,
    allows_expansion: bool,
}

impl Class {
    fn of(object: &Value) -> Self {
        Self {
            created: object["metadata"]["creationTimestamp"].as_str().unwrap_or_default().into(),
            is_default: is_default(object),
            allows_expansion: object["allowVolumeExpansion"] == true,
        }
    }
}

impl StorageClasses {
    fn default_name(&self) -> Option<Box<str>> {
        let classes = self.0.read();
        let defaults = classes.iter().filter(|(_, class)| class.is_default);
        let youngest = defaults.rev().max_by(|a, b| a.1.created.cmp(&b.1.created));
        youngest.map(|(name, _)| name.clone())
    }
}

impl View for StorageClasses {
    fn replace(&self, objects: &[(&str, Value)]) {
        let all = objects.iter().map(|(name, object)| ((*name).into(), Class::of(object)));
        *self.0.write() = all.collect();
    }

    fn change(&self, place: &str, object: Option<&Value>) {
        let mut classes = self.0.write();
        match object {
            Some(object) => drop(classes.insert(place.into(), Class::of(object))),
            None => drop(classes.remove(place)),
        }
    }
}

/// Gives a claim that names no class the default one.
pub(super) struct DefaultStorageClass(pub(super) Arc<StorageClasses>);

impl Plugin for DefaultStorageClass {
    fn name(&self) -> &'static str {
        "DefaultStorageClass"
    }

    fn handles(&self, operation: Operation) -> bool {
        operation == Operation::Create
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        if attributes.is_object("", CLAIMS) && object["spec"].is_object() {
            let default = self.0.default_name().filter(|_| !names_class(object));
            if let Some(name) = default {
                object["spec"]["storageClassName"] = (*name).into();
            }
        }
        Box::pin(std::future::ready(Ok(())))
    }
}

/// Keeps a claim while a pod uses it, and a volume while it is bound.
pub(super) struct StorageObjectInUseProtection;

impl Plugin for StorageObjectInUseProtection {
    fn name(&self) -> &'static str {
        "StorageObjectInUseProtection"
    }

    fn handles(&self, operation: Operation) -> bool {
        operation == Operation::Create
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        for (group, plural, finalizer) in PROTECTED {
            if attributes.is_object(group, plural) && object.is_object() {
                match object["metadata"]["finalizers"].as_array_mut() {
                    Some(all) if all.iter().any(|one| one == finalizer) => {}
                    Some(all) => all.push(finalizer.into()),
                    None => object["metadata"]["finalizers"] = json!([finalizer]),
                }
            }
        }
        Box::pin(std::future::ready(Ok(())))
    }
}

/// Allows expansion only of bound claims whose class permits it.
pub(super) struct Resize {
    classes: Arc<StorageClasses>,
    objects: Arc<dyn Objects>,
}

impl Resize {
    pub(super) fn new(classes: Arc<StorageClasses>, objects: Arc<dyn Objects>) -> Self {
        Self { classes, objects }
    }

    async fn check(&self, attributes: &Attributes<'_>, claim: &Value) -> Result<(), ApiError> {
        let Some(old) = attributes.old else { return Ok(()) };
        let asked = |claim: &Value| amount(&claim["spec"]["resources"]["requests"]["storage"]);
        if asked(claim) <= asked(old) {
            return Ok(());
        }
        if old["status"]["phase"] != "Bound" {
            let why = "Only bound persistent volume claims can be expanded";
            return Err(attributes.forbidden(why));
        }
        let class = class_of(claim);
        let allows_expansion = class == class_of(old) && self.allows_expansion(class).await?;
        if allows_expansion {
            return Ok(());
        }
        let why = "only dynamically provisioned pvc can be resized and the storageclass that \
                   provisions the pvc must support resize";
        Err(attributes.forbidden(why))
    }

    async fn allows_expansion(&self, name: &str) -> Result<bool, ApiError> {
        if name.is_empty() {
            return Ok(false);
        }
        if let Some(class) = self.classes.0.read().get(name) {
            return Ok(class.allows_expansion);
        }
        let at =
            ObjectAt { group: "storage.k8s.io", plural: "storageclasses", namespace: "", name };
        Ok(self.objects.get_live(at).await?.is_some_and(|class| Class::of(&class).allows_expansion))
    }
}

impl Plugin for Resize {
    fn name(&self) -> &'static str {
        "PersistentVolumeClaimResize"
    }

    fn handles(&self, operation: Operation) -> bool {
        operation == Operation::Update
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        match object {
            Some(claim) if attributes.is_object("", CLAIMS) => {
                Box::pin(self.check(attributes, claim))
            }
            _ => Box::pin(std::future::ready(Ok(()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use kijabi_kinds::catalogue::lookup;
    use kijabi_kinds::kind::Kind;

    use super::*;
    use crate::backend::objects::fixture::Fixture;
    use crate::base::user::User;

    fn class(created: &str, is_default: &str, allows_expansion: bool) -> Value {
        json!({"metadata": {"creationTimestamp": created,
            "annotations": {"storageclass.kubernetes.io/is-default-class": is_default}},
            "allowVolumeExpansion": allows_expansion})
    }

    fn claims() -> &'static Kind {
        lookup("", "v1", CLAIMS).unwrap()
    }

    #[tokio::test]
    async fn the_youngest_default_class_is_taken_and_none_is_forced() {
        let classes = Arc::new(StorageClasses::default());
        let user = User::default();
        let attributes = Attributes::new(&user, Operation::Create, claims());
        let plugin = DefaultStorageClass(classes.clone());
        let mut first = json!({"metadata": {}, "spec": {}});
        plugin.admit(&attributes, &mut first).await.unwrap();
        assert_eq!(first["spec"], json!({}));
        classes.change("old", Some(&class("2026-01-01T00:00:00Z", "true", true)));
        classes.change("young", Some(&class("2026-01-02T00:00:00Z", "true", true)));
        classes.change("other", Some(&class("2026-01-03T00:00:00Z", "false", true)));
        for (spec, expected) in [
            (json!({}), "young"),
            (json!({"storageClassName": ""}), ""),
            (json!({"storageClassName": "old"}), "old"),
        ] {
            let mut claim = json!({"metadata": {}, "spec": spec});
            plugin.admit(&attributes, &mut claim).await.unwrap();
            assert_eq!(claim["spec"]["storageClassName"], expected);
        }
    }

    #[tokio::test]
    async fn only_bound_claims_of_classes_that_allow_it_grow() {
        let classes = Arc::new(StorageClasses::default());
        classes.change("grows", Some(&class("", "false", true)));
        classes.change("fixed", Some(&class("", "false", false)));
        let plugin = Resize::new(classes, Arc::new(Fixture::new(Vec::new())));
        let user = User::default();
        let claim = |class: &str, phase: &str, size: &str| {
            json!({"spec": {"storageClassName": class,
                "resources": {"requests": {"storage": size}}}, "status": {"phase": phase}})
        };
        for (class, phase, size, is_fine) in [
            ("grows", "Bound", "2Gi", true),
            ("grows", "Pending", "2Gi", false),
            ("grows", "Pending", "1Gi", true),
            ("fixed", "Bound", "2Gi", false),
            ("gone", "Bound", "2Gi", false),
        ] {
            let old = claim(class, phase, "1Gi");
            let attributes = Attributes {
                old: Some(&old),
                ..Attributes::new(&user, Operation::Update, claims())
            };
            let new = claim(class, phase, size);
            let answer = plugin.validate(&attributes, Some(&new)).await;
            assert_eq!(answer.is_ok(), is_fine, "{class} {phase} {size}");
        }
    }
}
