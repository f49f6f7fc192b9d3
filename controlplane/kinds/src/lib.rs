//! Kubernetes' API kinds without I/O: defaulting, validation, tables, custom resources and OpenAPI.
//!
//! A kind is an entry in [`catalogue::KINDS`], not a Rust type.

mod admission_env;
pub mod catalogue;
mod check;
pub mod custom;
pub mod definition;
pub mod gates;
pub mod kind;
pub mod kinds;
mod levels;
pub mod openapi;
pub mod policy;
mod show;
pub mod strategy;
mod table;
#[cfg(test)]
mod testing;
mod update;
