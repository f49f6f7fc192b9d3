//! Kubernetes' API kinds without I/O: defaulting, validation, tables, custom resources and OpenAPI.
//!
//! A kind is an entry in [`catalogue::KINDS`], not a Rust type. The object model and CEL are
//! re-exported, because the API server needs all three.

mod admission_env;
pub mod catalogue;
mod compat;
pub mod custom;
pub mod gates;
pub mod kind;
pub mod kinds;
mod levels;
pub mod openapi;
pub mod policy;
mod update;

pub use kijabi_cel as cel;
pub use kijabi_model::{
    Object, codec, equality, field, managed, name, objectmeta, patch, quantity, quota, schema,
    selector, version, well_known,
};
