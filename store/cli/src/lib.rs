//! The store's commands: `store`, `kv`, `standby`, `backup`, `import`, `export` and `bench`.
//!
//! The program `kijabi-store` has only these, and compiles no Kubernetes crate. `kijabi` mounts the
//! same code. The library is public only for those two programs, and is no stable interface.

#[doc(hidden)]
pub mod backup;
mod host;
#[doc(hidden)]
pub mod kv;
#[doc(hidden)]
pub mod local;
#[doc(hidden)]
pub mod log_filter;
#[doc(hidden)]
pub mod member;
#[doc(hidden)]
pub mod output;
mod program;
mod proxy;
#[doc(hidden)]
pub mod runtime;
mod serve;
#[doc(hidden)]
pub mod standby;
mod store;

#[doc(hidden)]
pub use self::host::Host;
#[doc(hidden)]
pub use self::program::main;
#[doc(hidden)]
pub use self::store::run_store;
