//! Field selectors on custom resources with a conversion webhook.
//!
//! The stored version may have other fields than the requested one, so these terms are evaluated
//! after conversion. A page may then be shorter than its limit.

use std::sync::Arc;

use kijabi_kinds::kind::Kind;
use kijabi_model::selector::FieldSelector;
use serde_json::Value;

use crate::backend::cache::{Entry, EventKind, WatchedEvent};
use crate::backend::registry::Registry;
use crate::base::status::ApiError;

/// Splits off the terms that can only be evaluated after conversion.
pub(super) fn take(kind: &Kind, fields: &mut FieldSelector) -> FieldSelector {
    if kind.custom.as_ref().is_none_or(|custom| custom.conversion().is_none()) {
        return FieldSelector::default();
    }
    let of_stored = |field: &str| field.starts_with("metadata.");
    let terms = std::mem::take(&mut fields.terms);
    let (stored, converted) = terms.into_iter().partition(|term| of_stored(&term.field));
    fields.terms = stored;
    FieldSelector { terms: converted }
}

/// Whether an object in the version of `kind` is selected.
pub(super) fn select(kind: &Kind, fields: &FieldSelector, object: &Value) -> bool {
    fields.matches(|field| kind.rules().selectable_field(object, field).unwrap_or_default())
}

impl Registry {
    /// Converts and filters watch events. Entering the selection becomes ADDED, and leaving it
    /// DELETED.
    pub(super) async fn select_events(
        &self,
        kind: &Kind,
        fields: &FieldSelector,
        mut events: Vec<WatchedEvent>,
    ) -> Result<Vec<WatchedEvent>, ApiError> {
        let mut before: Vec<Option<Arc<Entry>>> =
            events.iter().map(|event| event.modified_from().cloned()).collect();
        let now = events.iter_mut().map(|event| &mut event.entry);
        self.convert_entries(kind, now.chain(before.iter_mut().flatten()).collect()).await?;
        let is_selected = |entry: &Entry| fields.matches(|field| entry.field(field));
        let seen = events.into_iter().zip(before).filter_map(|(mut event, before)| {
            let now = is_selected(&event.entry);
            let Some(before) = before else { return now.then_some(event) };
            match (is_selected(&before), now) {
                (false, false) => return None,
                (false, true) => event.kind = EventKind::Added,
                (true, true) => {}
                (true, false) => {
                    event.kind = EventKind::Deleted;
                    event.entry = Arc::new(before.at(event.entry.revision));
                }
            }
            Some(event)
        });
        Ok(seen.collect())
    }
}
