//! Members in this process that can be killed, and their disks.

use std::path::Path;

use kijabi_base::tasks;
use kijabi_server::{Config, Member};
use tokio::runtime::{Builder, Runtime};

/// A member with threads of its own, so that it can end as if it had been killed.
pub struct Process {
    pub member: Member,
    threads: Threads,
}

/// They end with this, without a wait.
struct Threads(Option<Runtime>);

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

// === impl Process ===

impl Process {
    pub async fn start(config: Config) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let starting = runtime.spawn(Member::start(config));
        let threads = Threads(Some(runtime));
        Self { member: starting.await.unwrap().unwrap(), threads }
    }

    /// Runs something of the member's on its own threads, and ends them.
    pub async fn end<T: Send + 'static>(
        self,
        last: impl AsyncFnOnce(&Member) -> T + Send + 'static,
    ) -> T {
        let Self { member, mut threads } = self;
        let runtime = threads.0.take().expect("it runs");
        let ending = tasks::blocking(move || {
            let ended = runtime.block_on(last(&member));
            // The member's files are closed when this returns.
            drop(runtime);
            ended
        });
        ending.await.unwrap()
    }

    pub async fn stop(self) {
        self.end(async |member: &Member| member.shutdown().await).await;
    }

    /// Ends it wherever it is: nothing is handed over, flushed or said to anybody.
    pub async fn kill(self) {
        self.end(async |_: &Member| ()).await;
    }
}

/// Copies the data directory of a member that does not run.
pub fn copy_directory(from: &Path, to: &Path) {
    let mut command = std::process::Command::new("cp");
    assert!(command.arg("-a").arg(from).arg(to).status().unwrap().success());
}
