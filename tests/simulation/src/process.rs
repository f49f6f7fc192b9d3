//! A simulated process: one life of a store member, or of another role.

use std::sync::{Arc, OnceLock};

use kijabi_common::tasks::Shutdown;
use kijabi_server::Config;
use kijabi_server::config::Options;
use tokio::runtime::Builder;

use crate::kernel::{threads, with};

/// What Linux gives a main thread.
const MAIN_STACK_BYTES: usize = 8 << 20;

#[derive(Clone, Debug)]
pub struct Process {
    pub id: usize,
    /// As SIGTERM.
    pub terminate: Shutdown,
    killed: Shutdown,
    exit: Arc<OnceLock<String>>,
}

impl Process {
    /// Starts a member with one worker thread, or with several.
    pub fn start(machine: usize, config: Config, workers: usize) -> Self {
        Self::start_with(machine, (config, Options::default()), workers)
    }

    pub fn start_with(machine: usize, config: (Config, Options), workers: usize) -> Self {
        Self::spawn(machine, workers, async |process| process.serve(config).await)
    }

    /// Starts a process that ends when `work` does.
    pub fn spawn(
        machine: usize,
        workers: usize,
        work: impl AsyncFnOnce(&Self) -> Result<(), String> + Send + 'static,
    ) -> Self {
        let id = with(|kernel| kernel.add_process(machine));
        let (terminate, killed, exit) = Default::default();
        let process = Self { id, terminate, killed, exit };
        let main = process.clone();
        let thread = std::thread::Builder::new().stack_size(MAIN_STACK_BYTES);
        thread.spawn(move || main.main(work, workers)).expect("a thread");
        process
    }

    /// Why it has ended by itself, if it has.
    pub fn exit(&self) -> Option<&String> {
        self.exit.get()
    }

    pub fn kill(self) {
        with(|kernel| kernel.end_process(self.id));
        self.killed.trigger();
    }

    fn main(self, work: impl AsyncFnOnce(&Self) -> Result<(), String>, workers: usize) {
        threads::join_process(self.id);
        let mut builder =
            if workers > 1 { Builder::new_multi_thread() } else { Builder::new_current_thread() };
        let runtime = builder.worker_threads(workers).enable_all().build().expect("a runtime");
        runtime.block_on(async {
            tokio::select! {
                biased;
                () = self.killed.wait() => {}
                ended = work(&self) => {
                    let why = ended.err().unwrap_or_else(|| "without an error".to_owned());
                    tracing::info!(why, "the process exits");
                    self.exit.get_or_init(|| why);
                    with(|kernel| kernel.end_process(self.id));
                }
            }
        });
        runtime.shutdown_background();
    }

    async fn serve(&self, (config, options): (Config, Options)) -> Result<(), String> {
        let member = tokio::select! {
            started = kijabi_standby::start(config, options) => started.map_err(|error| error.to_string())?,
            () = self.terminate.wait() => return Ok(()),
        };
        tokio::select! {
            ended = member.wait() => ended.map_err(|error| error.to_string())?,
            () = self.terminate.wait() => member.shutdown().await,
        }
        Ok(())
    }
}
