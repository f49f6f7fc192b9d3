//! Types and limits that every layer uses: requests, users, bodies and `Status` errors.

pub mod body;
pub mod configuration;
pub mod exchange;
pub(crate) mod failures;
pub mod limits;
pub mod loopback;
pub(crate) mod offload;
pub mod request;
pub(crate) mod retry;
pub mod status;
pub(crate) mod streamed;
pub(crate) mod system_fields;
pub(crate) mod turn;
pub mod user;
pub mod version;
