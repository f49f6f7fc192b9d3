//! Matches pods against quota scopes. No other kind is in any scope, so a scoped quota counts only
//! pods.

use serde_json::Value;

use super::charge::{Charge, PodFacts};
use crate::look::Look;

/// One scope requirement.
#[derive(Clone, Debug)]
pub(super) struct Scope {
    pub(super) name: String,
    operator: String,
    values: Vec<String>,
}

impl std::fmt::Display for Scope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{{{} {} [{}]}}", self.name, self.operator, self.values.join(" "))
    }
}

impl Scope {
    pub(super) fn exists(name: &str) -> Self {
        Self { name: name.to_owned(), operator: "Exists".to_owned(), values: Vec::new() }
    }

    pub(super) fn of(expression: &Value) -> Self {
        let values = expression.list("values").iter().filter_map(Value::as_str);
        Self {
            name: expression.text("scopeName").to_owned(),
            operator: expression.text("operator").to_owned(),
            values: values.map(str::to_owned).collect(),
        }
    }

    pub(super) fn holds_for(&self, charge: &Charge) -> bool {
        let Some(pod) = &charge.pod else { return false };
        match self.name.as_str() {
            "Terminating" => pod.has_deadline,
            "NotTerminating" => !pod.has_deadline,
            "BestEffort" => pod.is_best_effort,
            "NotBestEffort" => !pod.is_best_effort,
            "CrossNamespacePodAffinity" => pod.has_cross_namespace_affinity,
            "PriorityClass" => self.has_class(pod),
            _ => false,
        }
    }

    fn has_class(&self, pod: &PodFacts) -> bool {
        let named = pod.priority_class.as_ref().is_some_and(|class| self.values.contains(class));
        match self.operator.as_str() {
            "In" => named,
            "NotIn" => !named,
            "Exists" => pod.priority_class.is_some(),
            "DoesNotExist" => pod.priority_class.is_none(),
            _ => false,
        }
    }
}
