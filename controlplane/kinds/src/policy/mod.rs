//! Evaluates the CEL of admission policies and webhook match conditions.
//!
//! An evaluation error neither admits nor denies by itself: the failure policy decides.

mod conditions;
mod evaluation;
mod mutating;
#[cfg(test)]
mod tests;
mod typecheck;
mod validating;

pub use conditions::Conditions;
pub use evaluation::Subject;
pub use mutating::{MutatingPolicy, PolicyPatch};
pub use typecheck::{Warning, type_warnings};
pub use validating::{Refusal, ValidatingPolicy, Verdict};
