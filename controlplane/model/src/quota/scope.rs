//! Matches pods and claims against quota scopes. No other kind is in any scope.

use serde_json::Value;

use super::charge::{Charge, Sort};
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
        if self.name == "VolumeAttributesClass" {
            return charge.sort == Sort::Claim && self.selects_any(&charge.attributes_classes);
        }
        let Some(pod) = &charge.pod else { return false };
        match self.name.as_str() {
            "Terminating" => pod.has_deadline,
            "NotTerminating" => !pod.has_deadline,
            "BestEffort" => pod.is_best_effort,
            "NotBestEffort" => !pod.is_best_effort,
            "CrossNamespacePodAffinity" => pod.has_cross_namespace_affinity,
            "PriorityClass" => self.selects_any(pod.priority_class.as_slice()),
            _ => false,
        }
    }

    fn selects_any(&self, classes: &[String]) -> bool {
        let is_listed = |class| self.values.contains(class);
        match self.operator.as_str() {
            "In" => classes.iter().any(is_listed),
            "NotIn" => classes.is_empty() || !classes.iter().all(is_listed),
            "Exists" => !classes.is_empty(),
            "DoesNotExist" => classes.is_empty(),
            _ => false,
        }
    }
}
