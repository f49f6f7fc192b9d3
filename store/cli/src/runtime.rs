//! The async runtime and the signal handling of a command.
//!
//! The first SIGTERM or SIGINT starts a graceful shutdown; a second one exits without waiting.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::LocalBoxFuture;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_server::logging::lines;
use parking_lot::Mutex;
use tokio::runtime::{Handle, Runtime};
use tokio::signal::unix::{SignalKind, signal};

/// Signals this soon after the first count as the same request.
const SAME_REQUEST: Duration = Duration::from_millis(500);
/// The deadline for a graceful shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// How long detached tasks get to finish.
const END_MAX: Duration = Duration::from_secs(1);

/// The runtime of [`on_store_threads`], from its first use until [`run`] ends.
static STORE_RUNTIME: Mutex<Option<Runtime>> = Mutex::new(None);

/// Configures memory and name lookups. Call it before a second thread starts.
pub fn prepare_process() {
    kijabi_server::memory::use_small_pages();
    kijabi_allocator::use_few_arenas();
    kijabi_allocator::use_built_in_name_services();
}

/// Runs `role` on a runtime of its own until it ends by itself or by a signal.
pub fn run<F, R>(role: F) -> anyhow::Result<()>
where
    F: FnOnce(Shutdown) -> R,
    R: Future<Output = anyhow::Result<()>>,
{
    run_boxed(Box::new(|shutdown| Box::pin(role(shutdown))))
}

/// Runs a short command on this thread. A signal ends the process at once.
pub(crate) fn block_on<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let done = runtime.block_on(command);
    // The lookup of another endpoint's name may still hang.
    runtime.shutdown_background();
    done
}

/// Boxed, so that the runtime's code is compiled once and not for each command.
type Role<'a> = Box<dyn FnOnce(Shutdown) -> LocalBoxFuture<'a, anyhow::Result<()>> + 'a>;

fn run_boxed(role: Role<'_>) -> anyhow::Result<()> {
    // Every role's TLS uses the same provider; an earlier call has already installed it.
    let _ = kijabi_net::tls::provider().install_default();
    let runtime = runtime_builder().build().context("cannot start the async runtime")?;
    let result = runtime.block_on(async {
        let shutdown = Shutdown::new();
        let mut terminate = signal(SignalKind::terminate()).context("cannot watch signals")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("cannot watch signals")?;
        let asked = shutdown.clone();
        let _watcher = tasks::detach("signals", async move {
            let name = tokio::select! {
                _ = terminate.recv() => "terminated",
                _ = interrupt.recv() => "interrupt",
            };
            lines::signal(name);
            asked.trigger();
            // Some senders signal a process and its group: that is one request, not two.
            tokio::time::sleep(SAME_REQUEST).await;
            let again = (signal(SignalKind::terminate()), signal(SignalKind::interrupt()));
            if let (Ok(mut terminate), Ok(mut interrupt)) = again {
                tokio::select! {
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                    () = tokio::time::sleep(STOP_TIMEOUT) => {}
                }
            }
            tracing::error!("graceful shutdown aborted");
            std::process::exit(1);
        });
        role(shutdown).await
    });
    // Blocking threads need not be awaited. But the store's database closes with its last task, and
    // must close before the process exits, or its threads would use freed state.
    runtime.shutdown_timeout(END_MAX);
    let of_store = STORE_RUNTIME.lock().take();
    if let Some(runtime) = of_store {
        runtime.shutdown_timeout(END_MAX);
    }
    result
}

fn runtime_builder() -> tokio::runtime::Builder {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.enable_all().on_thread_park(kijabi_allocator::give_back);
    builder
}

/// Awaits `start`, whose tasks, sockets and timers get threads that no other role uses. Otherwise a
/// busy handler could delay Raft's heartbeats. `start` itself stays in the caller's task, so it is
/// cancelled and supervised like any other future.
pub async fn on_store_threads<T>(start: impl Future<Output = T>) -> T {
    let (threads, mut start) = (store_threads(), pin!(start));
    poll_fn(|context| {
        let _entered = threads.enter();
        start.as_mut().poll(context)
    })
    .await
}

fn store_threads() -> Handle {
    let mut runtime = STORE_RUNTIME.lock();
    if runtime.is_none() {
        let built = runtime_builder().thread_name("store-runtime").build();
        *runtime = built
            .inspect_err(|error| tracing::error!(%error, "the store must share its threads"))
            .ok();
    }
    runtime.as_ref().map_or_else(Handle::current, |runtime| runtime.handle().clone())
}
