//! Writes that failed for the client but may have been stored.
//!
//! Whatever such a write reserves stays reserved until a live read shows what became of it.

use std::time::Duration;

use crate::errors::code_of;

/// The wait before that read: the write may still be on its way to the store.
pub const READ_BACK_AFTER: Duration = Duration::from_secs(1);

/// Whether the write that ended in `error` may have been stored.
pub fn is_unknown(error: &kube::Error) -> bool {
    match error {
        // Admission precedes storage.
        kube::Error::Api(status) => {
            status.code >= 500 && !status.message.contains("failed calling webhook")
        }
        kube::Error::Service(cause) => !cause
            .downcast_ref::<hyper_util::client::legacy::Error>()
            .is_some_and(hyper_util::client::legacy::Error::is_connect),
        kube::Error::BuildRequest(_) => false,
        _ => true,
    }
}

/// Reads an object after such a write, until the API returns it or says that it does not exist.
pub async fn read_back<T, F>(read: impl Fn() -> F) -> Option<T>
where
    F: Future<Output = kube::Result<T>>,
{
    loop {
        tokio::time::sleep(READ_BACK_AFTER).await;
        match read().await {
            Ok(object) => return Some(object),
            Err(error) if code_of(&error) == 404 => return None,
            Err(error) => tracing::debug!(%error, "the outcome of a write is still unknown"),
        }
    }
}
