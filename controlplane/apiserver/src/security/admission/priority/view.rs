//! Parsed PriorityClasses. The two system classes resolve even before they are stored.
//!
//! Concurrent writes can create two global defaults. The lower value wins.

use std::collections::BTreeMap;

use kijabi_kinds::kinds::priorityclass::SYSTEM;
use parking_lot::RwLock;
use serde_json::Value;

use crate::backend::cache::View;

const PREEMPTS: &str = "PreemptLowerPriority";

/// All classes by name.
#[derive(Debug, Default)]
pub(crate) struct PriorityClasses(RwLock<BTreeMap<Box<str>, Class>>);

/// The fields that a class sets on its pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Class {
    pub(super) value: i64,
    pub(super) policy: Box<str>,
    is_default: bool,
}

impl Default for Class {
    fn default() -> Self {
        Self { value: 0, policy: PREEMPTS.into(), is_default: false }
    }
}

impl Class {
    pub(super) fn of(object: &Value) -> Self {
        Self {
            value: object["value"].as_i64().unwrap_or(0),
            policy: object["preemptionPolicy"].as_str().unwrap_or(PREEMPTS).into(),
            is_default: object["globalDefault"] == true,
        }
    }
}

impl PriorityClasses {
    pub(super) fn get(&self, name: &str) -> Option<Class> {
        let found = self.0.read().get(name).cloned();
        found.or_else(|| {
            let (_, value) = SYSTEM.iter().find(|(system, _)| *system == name)?;
            Some(Class { value: *value, ..Class::default() })
        })
    }

    /// The class of pods that name none.
    pub(super) fn global_default(&self) -> Option<(Box<str>, Class)> {
        let classes = self.0.read();
        let defaults = classes.iter().filter(|(_, class)| class.is_default);
        let lowest = defaults.min_by_key(|(_, class)| class.value);
        lowest.map(|(name, class)| (name.clone(), class.clone()))
    }
}

impl View for PriorityClasses {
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
