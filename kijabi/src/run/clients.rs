//! The roles that are clients of the API server, as `kijabi up` and `kijabi run` both start them.

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use kijabi_apiserver::ApiServer;
use kijabi_common::ip::{Dual, Family};
use kijabi_common::metrics::Component;
use kijabi_common::supervisor::{OnError, supervise};
use kijabi_common::tasks::Shutdown;
use kijabi_pki::Pki;
use tokio::task::JoinSet;

use super::failover::Paces;
use super::{serving, up};
use crate::machine::disabled::{Disabled, HELM};
use crate::machine::ingress::IngressPorts;
use crate::process::component;

/// The names of roles in logs, metrics and health checks.
pub(crate) const SCHEDULER: &str = "kube-scheduler";
pub(crate) const CONTROLLERS: &str = "kube-controller-manager";
pub(crate) const INGRESS: &str = "ingress";
pub(crate) const AGENT: &str = "agent";

/// Supervised roles that stop together.
#[derive(Debug)]
pub(crate) struct Roles {
    running: JoinSet<anyhow::Result<()>>,
    on_error: OnError,
    stop: Shutdown,
}

/// What scheduler, controllers and ingress controller of one machine are started with.
pub(crate) struct ControlPlaneClients<'a> {
    pub(crate) data: &'a Path,
    pub(crate) pki: &'a Pki,
    /// Where they reach the API, if not at the address of the kubeconfigs.
    pub(crate) via: Option<SocketAddr>,
    /// This machine's name in leader elections.
    pub(crate) identity: String,
    pub(crate) paces: Paces,
    pub(crate) cluster_cidr: String,
    pub(crate) node_monitor_grace_period: Duration,
    /// Where scheduler and controllers serve their metrics, if anywhere.
    pub(crate) metrics_address: Option<IpAddr>,
    pub(crate) ingress_address: IpAddr,
    pub(crate) ingress_ports: IngressPorts,
}

impl Roles {
    pub(crate) fn new(on_error: OnError, stop: Shutdown) -> Self {
        Self { running: JoinSet::new(), on_error, stop }
    }

    /// Runs `role` with a copy of `options`, and again after a failure.
    pub(crate) fn start<O, F, E>(
        &mut self,
        name: &'static str,
        options: O,
        role: fn(O, Shutdown) -> F,
    ) where
        O: Clone + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<anyhow::Error> + 'static,
    {
        let start = move |term| role(options.clone(), term).map_err(Into::into).boxed();
        self.start_boxed(name, Box::new(start));
    }

    /// Supervision is compiled once, and not for each role.
    fn start_boxed(
        &mut self,
        name: &'static str,
        start: Box<dyn FnMut(Shutdown) -> BoxFuture<'static, anyhow::Result<()>> + Send>,
    ) {
        let (on_error, stop) = (self.on_error, self.stop.clone());
        self.running.spawn(async move {
            let ended: anyhow::Result<()> = supervise(name, on_error, &stop, start).await;
            ended.with_context(|| format!("{name} stopped"))
        });
    }

    /// Runs simulated nodes, whose usage the API server of this process may ask for.
    pub(crate) fn start_hollow_nodes(
        &mut self,
        client: kube::Client,
        (count, families): (u32, Dual<Family>),
        api: &ApiServer,
    ) {
        let config = kijabi_agent::hollow::Config::new(client, count);
        let summaries = config.summaries.clone();
        api.ask_in_process(move |node| summaries.of(node));
        self.start("hollow-nodes", (config, families), kijabi_agent::hollow::run_in);
    }

    /// Runs the installers of manifests and HelmCharts, as the administrator `client`.
    pub(crate) fn start_installers(
        &mut self,
        client: kube::Client,
        identity: String,
        data: &Path,
        disabled: &Disabled,
        api_port: u16,
    ) {
        let options = kijabi_addons::Options {
            client,
            identity,
            manifests: data.join(crate::machine::layout::MANIFESTS_FOLDER),
            disabled: disabled.manifests(),
            installs_charts: !disabled.has(HELM),
            api_port,
        };
        self.start("add-ons", options, kijabi_addons::run);
    }

    /// The result of the first role that ends.
    pub(crate) async fn first_end(&mut self) -> anyhow::Result<()> {
        match self.running.join_next().await {
            Some(ended) => ended.context("a supervisor panicked").flatten(),
            None => std::future::pending().await,
        }
    }

    /// Stops all roles and waits for them.
    pub(crate) async fn stop(&mut self) {
        self.stop.trigger();
        while !self.running.is_empty() {
            if let Err(error) = self.first_end().await {
                tracing::warn!("{error:#}");
            }
        }
    }
}

/// Runs the only role of a process: it is restarted after a panic, and an error ends the process.
pub(crate) async fn alone<O, F, E>(
    name: &'static str,
    options: O,
    role: fn(O, Shutdown) -> F,
    shutdown: Shutdown,
) -> anyhow::Result<()>
where
    O: Clone + Send + 'static,
    F: Future<Output = Result<(), E>> + Send + 'static,
    E: Into<anyhow::Error> + 'static,
{
    let mut roles = Roles::new(OnError::Return, shutdown);
    roles.start(name, options, role);
    roles.first_end().await
}

impl ControlPlaneClients<'_> {
    /// Starts them, each as a client with an identity of its own.
    pub(crate) async fn start(self, roles: &mut Roles) -> anyhow::Result<()> {
        let kubeconfig = |user| self.pki.component_kubeconfig(user, None);
        let scheduler = kubeconfig("system:kube-scheduler")?;
        let manager = kubeconfig("system:kube-controller-manager")?;
        if let Some(address) = self.metrics_address {
            for (port, kubeconfig) in
                [(serving::SCHEDULER, &scheduler), (serving::CONTROLLERS, &manager)]
            {
                let reviewer = component::anonymous_config(kubeconfig, self.via).await?;
                serving::start_in_machine(port, address, reviewer, &roles.stop).await?;
            }
        }
        let client = component::client_for(Component::Scheduler, &scheduler, self.via).await?;
        let options = (self.data.to_owned(), client, self.identity.clone(), self.paces.of_role());
        roles.start(SCHEDULER, options, |(data, client, identity, pace), stop| async move {
            // Read at each start, so that a repaired file needs no restart of the machine.
            let config = component::scheduler_config_in(&data)?;
            let options = kijabi_scheduler::Options { client, identity, config };
            anyhow::Ok(kijabi_scheduler::run_paced(options, pace, stop).await?)
        });

        let anonymous = component::anonymous_config(&manager, self.via).await?;
        let options = kijabi_controllers::Options {
            client: component::client_for(Component::Controllers, &manager, self.via).await?,
            anonymous_client: Some(component::connect(anonymous, Some(Component::Controllers))?),
            root_ca_pem: self.pki.ca_pem().to_owned(),
            cluster_cidr: self.cluster_cidr.clone(),
            cluster_signing: Some(up::cluster_signing(self.data)),
            identity: self.identity.clone(),
            node_monitor_grace_period: self.node_monitor_grace_period,
        };
        roles.start(CONTROLLERS, (options, self.paces.of_role()), |(options, pace), stop| {
            kijabi_controllers::run_paced(options, pace, stop)
        });

        let options = kijabi_ingress::Options {
            client: component::client_via(&kubeconfig(up::INGRESS_USER)?, self.via).await?,
            address: self.ingress_address,
            ports: (self.ingress_ports.0, self.ingress_ports.1),
        };
        roles.start(INGRESS, options, kijabi_ingress::run);
        Ok(())
    }
}
