//! Types and limits that every layer uses: requests, users, bodies and `Status` errors.

pub(crate) mod body;
pub(crate) mod configuration;
pub(crate) mod exchange;
pub(crate) mod failures;
pub(crate) mod limits;
pub(crate) mod loopback;
pub(crate) mod offload;
pub mod request;
pub(crate) mod retry;
pub(crate) mod status;
pub(crate) mod streamed;
pub(crate) mod system_fields;
pub(crate) mod turn;
pub(crate) mod user;
pub(crate) mod version;
