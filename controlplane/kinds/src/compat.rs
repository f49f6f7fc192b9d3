//! Items that only callers of earlier releases use.

use kijabi_model::look::EditFields as _;
use serde_json::Value;

/// Sets a Namespace's phase to `Terminating`.
pub fn prepare_deletion(object: &mut Value) {
    object.child("status").put("phase", "Terminating");
}
