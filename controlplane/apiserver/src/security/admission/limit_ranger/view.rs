//! Parsed LimitRanges by namespace.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use kijabi_model::pod_resources::amount;
use kijabi_model::quantity::Quantity;
use parking_lot::RwLock;
use serde_json::Value;

use crate::backend::cache::View;

/// All LimitRanges, by namespace.
#[derive(Debug, Default)]
pub(crate) struct LimitRanges(RwLock<HashMap<Box<str>, ByName>>);

type ByName = BTreeMap<Box<str>, Arc<Limits>>;

/// One LimitRange.
#[derive(Debug, Default)]
pub(super) struct Limits {
    pub(super) defaults: Defaults,
    pub(super) items: Vec<Item>,
}

/// Container defaults, by resource.
#[derive(Debug, Default)]
pub(super) struct Defaults {
    pub(super) requests: Vec<(Box<str>, Box<str>)>,
    pub(super) limits: Vec<(Box<str>, Box<str>)>,
}

/// One `LimitRangeItem`.
#[derive(Debug)]
pub(super) struct Item {
    /// `Pod`, `Container`, `PersistentVolumeClaim`.
    pub(super) of: Box<str>,
    /// Minima first, then maxima, then ratios, each by resource.
    pub(super) bounds: Vec<Bound>,
}

/// A constraint on one resource.
#[derive(Debug)]
pub(super) struct Bound {
    pub(super) rule: Rule,
    pub(super) resource: Box<str>,
    pub(super) amount: Amount,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    Min,
    Max,
    /// `maxLimitRequestRatio`.
    MaxRatio,
}

/// A quantity and its original text, which error messages quote.
#[derive(Clone, Debug)]
pub(super) struct Amount {
    pub(super) text: String,
    pub(super) value: Quantity,
}

impl Amount {
    /// The amounts in a map of quantities.
    pub(super) fn all(map: &Value) -> Vec<(&str, Self)> {
        let each = map.as_object().into_iter().flatten().filter_map(|(name, shown)| {
            let text = shown.as_str().map_or_else(|| shown.to_string(), str::to_owned);
            Some((name.as_str(), Self { text, value: amount(shown)? }))
        });
        let mut all: Vec<_> = each.collect();
        all.sort_by_key(|(name, _)| *name);
        all
    }
}

impl LimitRanges {
    /// A namespace's LimitRanges, ordered by name.
    pub(super) fn of(&self, namespace: &str) -> Vec<Arc<Limits>> {
        self.0.read().get(namespace).into_iter().flat_map(BTreeMap::values).cloned().collect()
    }
}

impl View for LimitRanges {
    fn replace(&self, objects: &[(&str, Value)]) {
        let mut all: HashMap<Box<str>, ByName> = HashMap::new();
        for (place, object) in objects {
            let Some((namespace, name)) = place.split_once('/') else { continue };
            all.entry(namespace.into()).or_default().insert(name.into(), Limits::of(object).into());
        }
        *self.0.write() = all;
    }

    fn change(&self, place: &str, object: Option<&Value>) {
        let Some((namespace, name)) = place.split_once('/') else { return };
        let mut all = self.0.write();
        if let Some(object) = object {
            all.entry(namespace.into()).or_default().insert(name.into(), Limits::of(object).into());
        } else if let Some(there) = all.get_mut(namespace) {
            there.remove(name);
            if there.is_empty() {
                all.remove(namespace);
            }
        }
    }
}

impl Limits {
    fn of(range: &Value) -> Self {
        let mut limits = Self::default();
        for item in range["spec"]["limits"].as_array().into_iter().flatten() {
            let of = item["type"].as_str().unwrap_or_default();
            if of == "Container" {
                let texts = |field: &str| {
                    let all = Amount::all(&item[field]).into_iter();
                    all.map(|(name, amount)| (name.into(), amount.text.into())).collect()
                };
                limits.defaults =
                    Defaults { requests: texts("defaultRequest"), limits: texts("default") };
            }
            let mut bounds = Vec::new();
            for (field, rule) in
                [("min", Rule::Min), ("max", Rule::Max), ("maxLimitRequestRatio", Rule::MaxRatio)]
            {
                let all = Amount::all(&item[field]).into_iter();
                bounds.extend(all.map(|(name, amount)| Bound {
                    rule,
                    resource: name.into(),
                    amount,
                }));
            }
            limits.items.push(Item { of: of.into(), bounds });
        }
        limits
    }
}
