//! Removes trees and replaces files safely, and compares paths across processes. All calls block.

mod process;
mod remove;
mod replace;

pub use process::{arguments_of, is_same_for};
pub use remove::remove_tree;
pub use replace::{Partial, replace};
