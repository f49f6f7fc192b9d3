//! Runs file work off the async threads.

/// Runs file work where it may block.
pub(crate) async fn blocking<T, F>(work: F) -> Result<T, String>
where
    T: Send + 'static,
    F: FnOnce() -> Result<T, String> + Send + 'static,
{
    kijabi_common::tasks::blocking(work).await.map_err(|error| error.to_string())?
}
