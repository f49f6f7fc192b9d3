//! In-process members that can be killed.

use kijabi_common::tasks;
use kijabi_server::{Config, Member};
use tokio::runtime::{Builder, Runtime};

/// A member on its own runtime, so that dropping the runtime simulates a kill.
pub struct Killable {
    /// The running member.
    pub member: Member,
    guard: RuntimeGuard,
}

/// Shuts the runtime down on drop, without waiting.
struct RuntimeGuard(Option<Runtime>);

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl Killable {
    /// Starts it, and waits until it serves.
    pub async fn start(config: Config) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let starting = runtime.spawn(Member::start(config));
        let guard = RuntimeGuard(Some(runtime));
        Self { member: starting.await.unwrap().unwrap(), guard }
    }

    /// Runs `last` on the member's runtime, then drops the runtime.
    pub async fn finish_with<T: Send + 'static>(
        self,
        last: impl AsyncFnOnce(&Member) -> T + Send + 'static,
    ) -> T {
        let Self { member, mut guard } = self;
        let runtime = guard.0.take().expect("it runs");
        let ending = tasks::blocking(move || {
            let result = runtime.block_on(last(&member));
            // The member's files are closed when this returns.
            drop(runtime);
            result
        });
        ending.await.unwrap()
    }

    /// Stops it gracefully.
    pub async fn stop(self) {
        self.finish_with(async |member: &Member| member.shutdown().await).await;
    }

    /// Stops it abruptly: no leadership transfer, flush or message to its peers.
    pub async fn kill(self) {
        self.finish_with(async |_: &Member| ()).await;
    }
}
