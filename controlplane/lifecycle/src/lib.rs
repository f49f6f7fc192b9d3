//! The lifecycle of machines: their directories and settings, their coordination, their backups and
//! the replacement of their program. The commands that drive it are in the crate `kijabi`.

#![allow(missing_docs, reason = "only the program uses it, and most items are fields of its files")]

pub mod backup;
pub mod cluster;
pub mod kubeconfig;
pub mod machine;
pub mod program;
