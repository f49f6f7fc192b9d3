//! What expressions of admission policies and of webhooks say to a request.
//!
//! Owns: the variables that they see, match conditions, and the verdict of a policy. Must not know: which
//! requests a policy is for, or where objects come from. A newcomer's trap: an expression that cannot be
//! evaluated is neither a yes nor a no; the failure policy decides what follows.

mod conditions;
mod evaluation;
mod mutating;
mod sight;
#[cfg(test)]
mod tests;
mod typecheck;
mod validating;

pub use conditions::Conditions;
pub use evaluation::Subject;
pub(crate) use mutating::wanted;
pub use mutating::{MutatingPolicy, PolicyPatch};
pub(crate) use sight::{Sight, Wrong, add_variable, compile, simple};
pub use typecheck::{Warning, type_warnings};
pub use validating::{Refusal, ValidatingPolicy, Verdict};
