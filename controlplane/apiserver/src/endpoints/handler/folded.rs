//! The first try of a status write, a binding or a pod's deletion, in which the large parts that
//! it neither reads nor changes stay text (see [`Fold`]).
//!
//! Only a try that ends in a write counts. Any other is repeated with the whole object, so no error
//! or response shows a folded part. Admission refuses the try if a webhook or a policy matches.

use kijabi_kinds::kinds::pod;
use kijabi_model::codec::fold::Fold;
use kijabi_model::patch::{self, PatchFormat};

use super::change::Stored;
use super::patch::Patch;
use super::{Call, Handlers};
use crate::backend::cache::Entry;

const FIELD_SETS: Fold = Fold::Below(&[("metadata", Fold::FIELD_SETS)]);

impl Stored {
    pub(super) fn folded(entry: &Entry, fold: Fold) -> Self {
        let object = fold.read(entry.encoded.bytes()).expect("it was encoded from a JSON value");
        Self { object, revision: entry.revision, is_stale: false, folded: Some(fold) }
    }
}

impl Handlers {
    /// Whether the request's first try may be folded.
    pub(super) fn may_fold(&self, call: &Call, dry_run: bool) -> bool {
        !dry_run && call.kind.is_storage_form() && !self.admission().needs_whole_objects
    }
}

/// For a pod's binding or deletion.
pub(super) fn of_pod(call: &Call) -> Option<Fold> {
    (call.kind.storage_prefix == "pods").then_some(pod::UNREAD)
}

/// For a PUT. Through `/status`, the managed fields that a client sends are ignored.
pub(super) fn of_put(call: &Call) -> Option<Fold> {
    (call.subresource() == "status").then_some(FIELD_SETS)
}

/// For a PATCH. A JSON patch can test or copy any part.
pub(super) fn of_patch(call: &Call, patch: &Patch) -> Option<Fold> {
    let of_put = of_put(call).filter(|_| patch.kind != PatchFormat::Json)?;
    let leaves_spec = |_: &Fold| patch::names_only(&patch.body, &["metadata", "status"]);
    Some(of_pod(call).filter(leaves_spec).unwrap_or(of_put))
}
