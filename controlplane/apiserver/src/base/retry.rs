//! The backoff of the server's own controllers.

use std::time::Duration;

use kijabi_common::backoff::Backoff;
use kijabi_common::clock;

use super::status::ApiError;

/// Its maximum is low, because readiness waits for some of the controllers.
pub(crate) const BACKOFF: Backoff =
    Backoff { min: Duration::from_millis(500), max: Duration::from_secs(4) };

/// Runs a controller of `objects` again whenever it fails or its watch ends.
pub(crate) async fn forever<F>(objects: &str, mut run: impl FnMut() -> F)
where
    F: Future<Output = Result<(), ApiError>>,
{
    let mut pause = BACKOFF.min;
    loop {
        let started = clock::now();
        let outcome = run().await;
        if outcome.is_ok() || started.elapsed() > BACKOFF.max {
            pause = BACKOFF.min;
        }
        if let Err(error) = outcome {
            tracing::debug!(%error, "cannot reconcile the {objects}, retrying");
        }
        tokio::time::sleep(pause).await;
        pause = BACKOFF.after(pause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failures_in_a_row_lengthen_the_pause() {
        let (began, mut starts) = (clock::now(), Vec::new());
        let running = forever("tests", || {
            starts.push(began.elapsed().as_millis() / 100);
            let outcome = (starts.len() == 6).then_some(());
            std::future::ready(outcome.ok_or_else(ApiError::unknown_resource))
        });
        let _ = tokio::time::timeout(Duration::from_secs(14), running).await;
        assert_eq!(starts, [0, 5, 15, 35, 75, 115, 120, 130]);
    }
}
