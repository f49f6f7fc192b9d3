//! Starts and stops the store member, the API server and the roles of a process.
//!
//! `up`, a machine, a single role and a test cluster differ only in which of them they start, and
//! with which settings. They stop in one order: roles, API server, store.

use std::future::poll_fn;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use kijabi_agent::hollow;
use kijabi_apiserver::ApiServer;
use kijabi_common::supervisor::{OnError, supervise};
use kijabi_common::tasks::Shutdown;
use kijabi_lifecycle::machine::components::Controllers;
use kijabi_server::config::Options;
use kijabi_server::{Member, StartError};
use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio::task::JoinSet;

use crate::process::component;

/// The names of roles in logs, metrics and health checks.
pub(crate) const SCHEDULER: &str = "kube-scheduler";
pub(crate) const CONTROLLERS: &str = "kube-controller-manager";
pub(crate) const INGRESS: &str = "ingress";
pub(crate) const AGENT: &str = "agent";

/// The components running in this process. Clones share state.
#[derive(Clone)]
pub(crate) struct Assembly(Arc<Parts>);

struct Parts {
    store: SetOnce<Member>,
    api: SetOnce<ApiServer>,
    roles: Mutex<JoinSet<anyhow::Result<()>>>,
    on_error: OnError,
    has_roles: Shutdown,
    stopping: Shutdown,
    api_stopped: Shutdown,
}

/// Fails unless an API server starts with these settings. Its tasks never run, so it neither
/// accepts nor makes a connection.
pub(super) fn check_api(config: kijabi_apiserver::Config) -> anyhow::Result<()> {
    let check = std::thread::spawn(move || {
        let _quiet = tracing::subscriber::set_default(tracing::subscriber::NoSubscriber::new());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { Ok(ApiServer::start(config).await.map(drop)?) })
    });
    check.join().map_err(|_| anyhow!("the API server panicked"))?
}

impl Assembly {
    /// Runs `body`, and then stops all that it has started, whatever its result is. The roles also
    /// stop at `shutdown`.
    pub(crate) async fn run<T>(
        on_error: OnError,
        shutdown: &Shutdown,
        body: impl AsyncFnOnce(&Self) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let assembly = Self(Arc::new(Parts {
            store: SetOnce::new(),
            api: SetOnce::new(),
            roles: Mutex::default(),
            on_error,
            has_roles: Shutdown::new(),
            stopping: shutdown.child(),
            api_stopped: Shutdown::new(),
        }));
        let ended = body(&assembly).await;
        assembly.stop_api().await;
        // The process must not exit before the store has stopped.
        if let Some(member) = assembly.0.store.get() {
            member.shutdown().await;
        }
        ended
    }

    /// Runs the only role of a process: it is restarted after a panic, and an error ends the process.
    pub(crate) async fn alone(shutdown: Shutdown, start: impl FnOnce(&Self)) -> anyhow::Result<()> {
        Self::run(OnError::Return, &shutdown, async |assembly| {
            start(assembly);
            assembly.first_end().await
        })
        .await
    }

    /// Triggered when the roles are told to stop.
    pub(crate) fn stopping(&self) -> &Shutdown {
        &self.0.stopping
    }

    /// Triggered once the roles and the API server have stopped, for what they need until then.
    pub(crate) fn api_stopped(&self) -> &Shutdown {
        &self.0.api_stopped
    }

    pub(crate) async fn start_store(
        &self,
        config: kijabi_server::Config,
        options: Options,
    ) -> Result<&Member, StartError> {
        let member = component::on_store_threads(Member::start_with(config, options)).await?;
        assert!(self.0.store.set(member).is_ok(), "an assembly has one store member");
        Ok(self.0.store.wait().await)
    }

    pub(crate) async fn start_api(
        &self,
        config: kijabi_apiserver::Config,
    ) -> anyhow::Result<&ApiServer> {
        let server = ApiServer::start(config).await?;
        assert!(self.0.api.set(server).is_ok(), "an assembly has one API server");
        Ok(self.0.api.wait().await)
    }

    /// With a data directory, its `scheduler.yaml` replaces `options.config`. The file is read at
    /// each start, so that a repair needs no restart of the machine.
    pub(crate) fn start_scheduler(
        &self,
        options: kijabi_scheduler::Options,
        data: Option<PathBuf>,
    ) {
        self.start(SCHEDULER, (options, data), |(mut options, data), stop| async move {
            if let Some(data) = data {
                options.config = component::scheduler_config_in(&data)?;
            }
            anyhow::Ok(kijabi_scheduler::run(options, stop).await?)
        });
    }

    pub(crate) fn start_controllers(
        &self,
        options: kijabi_controllers::Options,
        flags: Controllers,
    ) {
        self.start(CONTROLLERS, (options, flags), |(mut options, flags), stop| async move {
            options.node_prefixes = flags.node_prefixes(&options.cluster_cidr)?;
            options.terminated_pods_max = flags.terminated_pods_max();
            anyhow::Ok(kijabi_controllers::run(options, stop).await?)
        });
    }

    /// Of the controllers, only the garbage collector and the deletion of namespaces.
    pub(crate) fn start_garbage_collector(&self, options: kijabi_controllers::Options) {
        self.start(CONTROLLERS, options, kijabi_controllers::run_garbage_collection);
    }

    pub(crate) fn start_ingress(&self, options: kijabi_ingress::Options) {
        self.start(INGRESS, options, kijabi_ingress::run);
    }

    /// The installers of manifests and HelmCharts.
    pub(crate) fn start_installers(&self, options: kijabi_addons::Options) {
        self.start("add-ons", options, kijabi_addons::run);
    }

    pub(crate) fn start_agent(&self, config: kijabi_agent::Config) {
        self.start(AGENT, config, kijabi_agent::run);
    }

    /// Simulated nodes. An API server of this assembly can ask them for their usage.
    pub(crate) fn start_hollow_nodes(&self, config: hollow::Config) {
        if let Some(api) = self.0.api.get() {
            let summaries = config.summaries.clone();
            api.ask_in_process(move |node| summaries.of(node));
        }
        self.start("hollow-nodes", config, hollow::run);
    }

    /// Runs `role` with a copy of `options`, and again after a failure.
    pub(super) fn start<O, F, E>(&self, name: &'static str, options: O, role: fn(O, Shutdown) -> F)
    where
        O: Clone + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<anyhow::Error> + 'static,
    {
        let start = move |term| role(options.clone(), term).map_err(Into::into).boxed();
        self.start_boxed(name, Box::new(start));
    }

    /// Supervision is compiled once, and not for each role.
    fn start_boxed(
        &self,
        name: &'static str,
        start: Box<dyn FnMut(Shutdown) -> BoxFuture<'static, anyhow::Result<()>> + Send>,
    ) {
        let (on_error, stop) = (self.0.on_error, self.0.stopping.clone());
        self.0.roles.lock().spawn(async move {
            let ended: anyhow::Result<()> = supervise(name, on_error, &stop, start).await;
            ended.with_context(|| format!("{name} stopped"))
        });
        self.0.has_roles.trigger();
    }

    /// The result of the first part that ends, including those that are started later. Only one task
    /// may wait here.
    pub(crate) async fn first_end(&self) -> anyhow::Result<()> {
        let role = self.0.has_roles.wait().then(|()| self.next_role());
        tokio::select! {
            Some(ended) = role => ended,
            () = self.0.api.wait().then(ApiServer::wait) => Err(anyhow!("the API server stopped")),
            ended = self.0.store.wait().then(Member::wait) => ended.context("the store stopped"),
        }
    }

    /// Stops all but the store. Roles come first, so that they can release their Leases.
    pub(crate) async fn stop_api(&self) {
        self.0.stopping.trigger();
        while let Some(ended) = self.next_role().await {
            if let Err(error) = ended {
                tracing::warn!("{error:#}");
            }
        }
        if let Some(api) = self.0.api.get() {
            api.shutdown().await;
        }
        self.0.api_stopped.trigger();
    }

    async fn next_role(&self) -> Option<anyhow::Result<()>> {
        let ended = poll_fn(|context| self.0.roles.lock().poll_join_next(context)).await?;
        Some(ended.context("a supervisor panicked").flatten())
    }
}
