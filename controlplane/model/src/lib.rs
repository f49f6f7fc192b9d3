//! The Kubernetes object model (`apimachinery`) without I/O: codecs, patches, managed fields,
//! selectors and quantities.
//!
//! An object is a [`serde_json::Value`]; what makes it a Pod is its [`schema`], not a Rust type.
//! The strategies of individual kinds are in `controlplane/kinds`, so that clients do not depend on
//! them.

pub mod codec;
pub mod cron;
pub mod equality;
pub mod field;
pub mod look;
pub mod managed;
pub mod name;
pub mod objectmeta;
pub mod patch;
pub mod pod_resources;
pub mod quantity;
pub mod quota;
pub mod schema;
pub mod selector;
pub mod structural;
pub mod version;
pub mod well_known;

/// An API object, or a part of one.
pub type Object = serde_json::Value;
