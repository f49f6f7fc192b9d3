//! Items that only callers of earlier releases use.

use kijabi_model::look::EditFields as _;
use serde_json::Value;

use crate::policy::{MutatingPolicy, PolicyPatch, Subject};

/// Sets a Namespace's phase to `Terminating`.
pub fn prepare_deletion(object: &mut Value) {
    object.child("status").put("phase", "Terminating");
}

impl MutatingPolicy {
    #[doc(hidden)]
    pub fn concerns(&self, subject: &Subject<'_>) -> Result<bool, String> {
        self.matches(subject)
    }

    #[doc(hidden)]
    pub fn change(&self, index: usize, subject: &Subject<'_>) -> Result<PolicyPatch, String> {
        self.evaluate(index, subject)
    }
}
