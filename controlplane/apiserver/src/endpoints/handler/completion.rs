//! Completes a request that is dropped between two writes which belong together.
//!
//! A Service and each of its addresses and ports are stored separately. If the client leaves or the
//! request times out between them, a port would stay allocated to nothing until the next repair.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use kijabi_common::tasks;

use crate::base::exchange::Response;
use crate::base::request::RequestInfo;

tokio::task_local! {
    static IS_WRITING: Arc<AtomicBool>;
}

struct Unfinished {
    work: BoxFuture<'static, Response>,
    is_writing: Arc<AtomicBool>,
}

pub(super) fn is_needed(info: &RequestInfo) -> bool {
    info.api_group.is_empty()
        && info.resource == "services"
        && matches!(info.verb, "create" | "update" | "patch" | "delete")
}

/// Runs `work`. If this is dropped after [`begin_writes`], the rest runs in a task of its own.
pub(super) async fn run(work: BoxFuture<'static, Response>) -> Response {
    let is_writing = Arc::<AtomicBool>::default();
    let work = Box::pin(IS_WRITING.scope(is_writing.clone(), work));
    let mut unfinished = Unfinished { work, is_writing };
    let response = unfinished.work.as_mut().await;
    unfinished.is_writing.store(false, Ordering::Relaxed);
    response
}

/// Marks the end of admission. It has no effect outside [`run`].
pub(super) fn begin_writes() {
    let _ = IS_WRITING.try_with(|is_writing| is_writing.store(true, Ordering::Relaxed));
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if self.is_writing.load(Ordering::Relaxed) && !std::thread::panicking() {
            let rest = std::mem::replace(&mut self.work, Box::pin(std::future::pending()));
            tasks::detach("abandoned-write", rest);
        }
    }
}
