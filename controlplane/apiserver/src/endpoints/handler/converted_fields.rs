//! Field selectors on objects that a webhook converts.
//!
//! Owns: their judgement in the version that the client asks for. Must not know: the webhook. The caches
//! select by what is stored, which may be another version with other fields; what is asked of such fields
//! is taken out of the selection and judged after the conversion. A page may then be shorter than its
//! limit.

use std::sync::Arc;

use kijabi_meta::kind::Kind;
use kijabi_meta::selector::FieldSelector;
use serde_json::Value;

use crate::backend::cache::{Entry, EventKind, WatchedEvent};
use crate::backend::registry::Registry;
use crate::base::status::ApiError;

/// Takes the terms out of `fields` that can only be judged after a conversion.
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
    /// Events with their objects in the version of `kind`, as a watcher of `fields` sees them: an object
    /// that comes to be selected is new to it, one that is no longer selected has gone.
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
