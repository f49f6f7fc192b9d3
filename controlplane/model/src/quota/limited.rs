//! `limitedResources` of a `ResourceQuotaConfiguration`: what may be used only under a quota.

use serde_json::Value;

use super::scope::Scope;
use super::{Charge, Quota};
use crate::look::Look;

/// One entry of `limitedResources`.
#[derive(Clone, Debug)]
pub struct LimitedResource {
    group: String,
    plural: String,
    contains: Vec<String>,
    scopes: Vec<Scope>,
}

impl LimitedResource {
    /// Reads an entry; `None` if it names no resource.
    pub fn of(entry: &Value) -> Option<Self> {
        let contains = entry.list("matchContains").iter().filter_map(Value::as_str);
        Some(Self {
            group: entry.text("apiGroup").to_owned(),
            plural: entry["resource"].as_str()?.to_owned(),
            contains: contains.map(str::to_owned).collect(),
            scopes: entry.list("matchScopes").iter().map(Scope::of).collect(),
        })
    }

    /// Whether the entry is about this resource.
    pub fn applies_to(&self, group: &str, plural: &str) -> bool {
        self.group == group && self.plural == plural
    }

    /// Refuses a charge whose limited amounts or scopes none of the namespace's `quotas` covers.
    pub fn check(&self, quotas: &[&Quota], charge: &Charge) -> Result<(), String> {
        let covering = || quotas.iter().filter(|quota| quota.selects(charge));
        let used = charge.usage.iter().filter(|(_, amount)| amount.sign() > 0);
        let names: Vec<&str> = used
            .map(|(name, _)| name.as_str())
            .filter(|name| self.contains.iter().any(|part| name.contains(part.as_str())))
            .filter(|name| !covering().any(|quota| quota.hard.contains_key(*name)))
            .collect();
        if !names.is_empty() {
            return Err(format!("insufficient quota to consume: {}", names.join(",")));
        }
        let is_covered = |scope: &Scope| {
            covering().flat_map(|quota| &quota.scopes).any(|other| other.name == scope.name)
        };
        let scopes =
            self.scopes.iter().filter(|scope| scope.holds_for(charge) && !is_covered(scope));
        let scopes: Vec<String> = scopes.map(Scope::to_string).collect();
        if !scopes.is_empty() {
            return Err(format!(
                "insufficient quota to match these scopes: [{}]",
                scopes.join(" ")
            ));
        }
        Ok(())
    }
}
