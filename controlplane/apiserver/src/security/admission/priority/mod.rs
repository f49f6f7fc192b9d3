//! Priority: resolves a pod's PriorityClass, and allows only one global default.
//!
//! A client may set `priority` itself, as when it copies a pod, but only to the class's value.

mod view;

use std::sync::Arc;

use futures::future::BoxFuture;
use kijabi_kinds::kinds::priorityclass::SYSTEM;
use serde_json::Value;

use self::view::Class;
use super::live_lookup::LiveLookup;
use super::{Attributes, ObjectAt, Objects, Operation, Plugin};
use crate::base::status::ApiError;

pub(crate) use view::PriorityClasses;

const GROUP: &str = "scheduling.k8s.io";
const CLASSES: &str = "priorityclasses";

pub(super) struct Priority {
    classes: Arc<PriorityClasses>,
    objects: Arc<dyn Objects>,
    live_lookup: LiveLookup,
}

impl Priority {
    pub(super) fn new(classes: Arc<PriorityClasses>, objects: Arc<dyn Objects>) -> Self {
        let live_lookup = LiveLookup::new(objects.clone(), (GROUP, CLASSES));
        Self { classes, objects, live_lookup }
    }

    /// The class of pods that name none.
    async fn global_default(&self) -> Result<Option<(Box<str>, Class)>, ApiError> {
        let known = self.classes.global_default();
        if known.is_none() && self.live_lookup.catch_up("").await? {
            return Ok(self.classes.global_default());
        }
        Ok(known)
    }

    /// Looks up a class, in the store on a cache miss.
    async fn class(&self, name: &str) -> Result<Option<Class>, ApiError> {
        if let Some(class) = self.classes.get(name) {
            return Ok(Some(class));
        }
        let at = ObjectAt { group: GROUP, plural: CLASSES, namespace: "", name };
        Ok(self.objects.get_live(at).await?.map(|object| Class::of(&object)))
    }

    async fn admit_pod(
        &self,
        attributes: &Attributes<'_>,
        pod: &mut Value,
    ) -> Result<(), ApiError> {
        let name = pod["spec"]["priorityClassName"].as_str().unwrap_or_default().to_owned();
        let (default, class) = if name.is_empty() {
            self.global_default().await?.unzip()
        } else {
            let Some(class) = self.class(&name).await? else {
                let why = format!("no PriorityClass with name {name} was found");
                return Err(attributes.refused(pod, &why));
            };
            (None, Some(class))
        };
        let Class { value, policy, .. } = class.unwrap_or_default();
        if let Some(given) = pod["spec"]["priority"].as_i64()
            && given != value
        {
            let why = format!(
                "the integer value of priority ({given}) must not be provided in pod spec; priority \
                 admission controller computed {value} from the given PriorityClass name"
            );
            return Err(attributes.refused(pod, &why));
        }
        if let Some(given) = pod["spec"]["preemptionPolicy"].as_str()
            && given != &*policy
        {
            let why = format!(
                "the string value of PreemptionPolicy ({given}) must not be provided in pod spec; \
                 priority admission controller computed {policy} from the given PriorityClass name"
            );
            return Err(attributes.refused(pod, &why));
        }
        let spec = &mut pod["spec"];
        if let Some(name) = default {
            spec["priorityClassName"] = name.as_ref().into();
        }
        spec["priority"] = value.into();
        spec["preemptionPolicy"] = policy.as_ref().into();
        Ok(())
    }

    fn check_class(
        &self,
        attributes: &Attributes<'_>,
        object: Option<&Value>,
    ) -> Result<(), ApiError> {
        let name = attributes.name;
        if attributes.operation == Operation::Delete {
            if SYSTEM.iter().any(|(system, _)| *system == name) {
                let why = "this is a system priority class and cannot be deleted";
                return Err(attributes.forbidden(why));
            }
            return Ok(());
        }
        if !object.is_some_and(|class| class["globalDefault"] == true) {
            return Ok(());
        }
        match self.classes.global_default() {
            Some((other, _))
                if attributes.operation == Operation::Create || other.as_ref() != name =>
            {
                let why = format!(
                    "PriorityClass {other} is already marked as default. Only one default can exist"
                );
                Err(attributes.forbidden(&why))
            }
            _ => Ok(()),
        }
    }
}

impl Plugin for Priority {
    fn name(&self) -> &'static str {
        "Priority"
    }

    fn handles(&self, operation: Operation) -> bool {
        operation != Operation::Connect
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        if attributes.is_object("", "pods") && object["spec"].is_object() {
            match attributes.operation {
                Operation::Create => return Box::pin(self.admit_pod(attributes, object)),
                Operation::Update => keep(attributes, &mut object["spec"]),
                _ => {}
            }
        }
        Box::pin(std::future::ready(Ok(())))
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let outcome = if attributes.is_object(GROUP, CLASSES) {
            self.check_class(attributes, object)
        } else {
            Ok(())
        };
        Box::pin(std::future::ready(outcome))
    }
}

/// Preserves these fields if an update omits them.
fn keep(attributes: &Attributes<'_>, spec: &mut Value) {
    let Some(old) = attributes.old else { return };
    for field in ["priority", "preemptionPolicy"] {
        if spec[field].is_null() && !old["spec"][field].is_null() {
            spec[field] = old["spec"][field].clone();
        }
    }
}
