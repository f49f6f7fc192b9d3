//! The one way a member stops itself: better down than wrong.
//!
//! Owns: the first reason. Must not know: who waits for it.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::FutureExt as _;
use tokio::sync::watch;

/// Why a member stopped itself.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the member stopped itself: {why}")]
pub struct MemberError {
    why: Arc<str>,
    /// It has nothing left to do; that is no fault.
    left: bool,
}

impl MemberError {
    /// A fault.
    pub(crate) fn new(why: impl Into<Arc<str>>) -> Self {
        Self { why: why.into(), left: false }
    }

    /// Whether the cluster has no place for the member any more.
    pub(crate) fn has_left(&self) -> bool {
        self.left
    }

    /// What is to be said of the end.
    pub(crate) fn into_result(self) -> Result<(), Self> {
        if self.left { Ok(()) } else { Err(self) }
    }
}

/// Tells the member to stop. Cloning shares.
#[derive(Clone, Debug)]
pub(crate) struct Fatal(watch::Sender<Option<MemberError>>);

// === impl Fatal ===

impl Fatal {
    pub(crate) fn new() -> Self {
        Self(watch::Sender::new(None))
    }

    /// Stops the member. The first reason counts.
    pub(crate) fn stop(&self, why: impl Into<Arc<str>>) {
        self.end(MemberError::new(why));
    }

    /// Stops the member without a fault: the cluster has no place for it any more.
    pub(crate) fn leave(&self, why: impl Into<Arc<str>>) {
        self.end(MemberError { why: why.into(), left: true });
    }

    /// Runs a part without which the member cannot work, and stops the member if it panics.
    pub(crate) async fn guard(self, name: &'static str, part: impl Future<Output = ()>) {
        if AssertUnwindSafe(part).catch_unwind().await.is_err() {
            self.stop(format!("the {name} panicked"));
        }
    }

    fn end(&self, error: MemberError) {
        self.0.send_if_modified(|reason| {
            if reason.is_some() {
                return false;
            }
            tracing::error!(why = %error.why, "the member stops itself");
            *reason = Some(error);
            true
        });
    }

    /// Resolves once the member is to stop.
    pub(crate) async fn wait(&self) -> MemberError {
        let mut reason = self.0.subscribe();
        let told = reason.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        match told {
            Some(reason) => reason,
            // The sender is `self`.
            None => std::future::pending().await,
        }
    }
}
