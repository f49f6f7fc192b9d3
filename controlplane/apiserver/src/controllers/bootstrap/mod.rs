//! Creates and maintains the system namespaces, priority classes, RBAC policy, default StorageClass
//! and the `kubernetes` Service.
//!
//! Several API servers run this concurrently, so every step must be idempotent.

mod identity;
mod master_leases;
mod policy;
mod priority;
mod service;
mod storage;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{OptionFuture, join_all, pending};
use kijabi_common::ip::OfFamily as _;
use kijabi_common::tasks::Shutdown;
use serde_json::json;

use self::identity::IdentityLeases;
use self::master_leases::MasterLeases;
use crate::backend::storage::{Client, StoreError};
use crate::base::loopback::{Loopback, Refused};
use crate::base::retry::BACKOFF;
use crate::config::ClusterDefaults;

const NAMESPACES: [&str; 4] = ["kube-system", "kube-public", "kube-node-lease", "default"];
const CONTROLLER_MANAGER_LEASE: &str =
    "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager";
/// How long readiness waits for writes that a webhook may hold up for ever.
const UPKEEP_WAIT: Duration = Duration::from_secs(2);
/// How often to check whether a controller manager has started.
const DEFAULTS_POLL: Duration = Duration::from_secs(1);
/// How often the endpoints are reconciled.
const PERIOD: Duration = Duration::from_secs(10);
/// How long a server that stops may take to leave the endpoints.
const LEAVE_MAX: Duration = Duration::from_secs(5);

/// The bootstrap controller.
#[derive(Clone)]
pub(crate) struct Bootstrap {
    /// The client that writes the objects.
    pub(crate) client: Loopback,
    /// The store, which holds the API servers' endpoint leases.
    pub(crate) store: Client,
    /// This server's advertised address.
    pub(crate) address: IpAddr,
    /// This server's port.
    pub(crate) port: u16,
    /// The cluster IP of the `kubernetes` Service.
    pub(crate) service_address: IpAddr,
    /// The address of the service `kube-dns`, if the range has room for it.
    pub(crate) dns_address: Option<IpAddr>,
    /// The host name in this server's identity Lease.
    pub(crate) hostname: String,
    /// What is created beyond Kubernetes' own objects.
    pub(crate) defaults: ClusterDefaults,
    /// Set once the objects that readiness needs exist.
    pub(crate) done: Arc<AtomicBool>,
}

/// Steps that run once per start, so that an administrator's later changes stay.
#[derive(Debug, Default)]
struct Progress {
    has_policy: bool,
    has_defaults: bool,
    /// Whether a new cluster gets a trash.
    wants_trash: bool,
}

#[derive(Debug, thiserror::Error)]
enum BootstrapError {
    #[error(transparent)]
    Refused(#[from] Refused),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Bootstrap {
    /// Reconciles until `shutdown`, then removes this server from the endpoints. `wants_trash`
    /// enables a new cluster's trash.
    pub(crate) async fn run(self, wants_trash: bool, shutdown: Shutdown) {
        let mut identity = IdentityLeases::new(&self.hostname, self.address, self.port);
        let mut master_leases = self.master_leases();
        let has_defaults = self.defaults == ClusterDefaults::Never;
        let mut progress = Progress { has_defaults, wants_trash, ..Progress::default() };
        let mut retries = BACKOFF.retries();
        while !shutdown.is_triggered() {
            let pause = match self.once(&mut progress, &mut identity, master_leases.as_mut()).await
            {
                Ok(()) => {
                    retries.reset();
                    PERIOD
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot create the bootstrap objects, retrying");
                    retries.failed()
                }
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.await_controllers(), if pause == PERIOD && !progress.has_defaults => {}
                () = shutdown.wait() => {}
            }
        }
        let Some(master_leases) = master_leases.as_mut() else { return };
        match tokio::time::timeout(LEAVE_MAX, self.leave(master_leases)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot leave the endpoints of the Service kubernetes");
            }
            Err(_) => {
                tracing::warn!("cannot leave the endpoints of the Service kubernetes: timed out");
            }
        }
    }

    /// The endpoint leases, if this server's address can be an endpoint: it must have the Service's
    /// family and not be loopback.
    fn master_leases(&self) -> Option<MasterLeases> {
        let address = self.address;
        if address.is_loopback() || address.family() != self.service_address.family() {
            tracing::warn!(%address, "the advertised address is not reachable from pods; not adding it as an endpoint");
            return None;
        }
        Some(MasterLeases::new(self.store.clone(), address))
    }

    async fn once(
        &self,
        progress: &mut Progress,
        identity: &mut IdentityLeases,
        master_leases: Option<&mut MasterLeases>,
    ) -> Result<(), BootstrapError> {
        let with_extras = self.defaults != ClusterDefaults::Never;
        let plan = (!progress.has_policy).then(|| policy::plan(&self.client, with_extras));
        let namespaces = join_all(NAMESPACES.map(|name| self.ensure_namespace(name)));
        let (plan, namespaces) = tokio::join!(OptionFuture::from(plan), namespaces);
        namespaces.into_iter().collect::<Result<(), _>>()?;
        // A new cluster has no pod that could come too early, and no webhook.
        let is_new = matches!(&plan, Some(Ok(policy::Plan::NewCluster { .. })));
        if is_new && progress.wants_trash {
            crate::history::trash::turn_on(&self.store).await?;
        }
        let (at_once, master_leases) =
            if is_new { (master_leases, None) } else { (None, master_leases) };
        let service = async {
            service::ensure(&self.client, self.service_address, self.port).await?;
            self.advertise(at_once).await
        };
        let needed = async { tokio::join!(self.ensure_policy(plan), service) };
        // Runs concurrently, and is awaited below.
        let lease = identity.renew(&self.client).shared();
        let (policy, service) = tokio::select! {
            both = needed => both,
            never = lease.clone().then(|_| pending()) => never,
        };
        progress.has_policy = policy.is_ok();
        policy.map_err(BootstrapError::from).and(service)?;
        // These writes pass admission at every start. A dead webhook must not keep the server unready,
        // or the webhook's own pod could never come back.
        let mut upkeep = std::pin::pin!(async {
            let (defaults, lease, endpoints) =
                tokio::join!(self.ensure_defaults(progress), lease, self.advertise(master_leases));
            defaults.and(lease).map_err(BootstrapError::from).and(endpoints)
        });
        let early = tokio::time::timeout(UPKEEP_WAIT, upkeep.as_mut()).await;
        self.done.store(true, Ordering::Relaxed);
        match early {
            Ok(outcome) => outcome,
            Err(_) => upkeep.await,
        }
    }

    async fn ensure_namespace(&self, name: &str) -> Result<(), Refused> {
        if self.client.get(&format!("/api/v1/namespaces/{name}")).await?.is_some() {
            return Ok(());
        }
        self.client.ensure("/api/v1/namespaces", &json!({"metadata": {"name": name}})).await
    }

    async fn ensure_policy(
        &self,
        plan: Option<Result<policy::Plan, Refused>>,
    ) -> Result<(), Refused> {
        let Some(plan) = plan.transpose()? else { return Ok(()) };
        let policy = policy::reconcile(&self.client, &self.store, plan);
        let (policy, priorities) = tokio::join!(policy, priority::ensure(&self.client));
        policy.and(priorities)
    }

    async fn advertise(
        &self,
        master_leases: Option<&mut MasterLeases>,
    ) -> Result<(), BootstrapError> {
        let Some(master_leases) = master_leases else { return Ok(()) };
        let alive = master_leases.renew().await?;
        Ok(service::reconcile_endpoints(&self.client, &alive, self.port).await?)
    }

    async fn has_controllers(&self) -> bool {
        matches!(self.client.get(CONTROLLER_MANAGER_LEASE).await, Ok(Some(_)))
    }

    async fn await_controllers(&self) {
        loop {
            tokio::time::sleep(DEFAULTS_POLL).await;
            if self.has_controllers().await {
                return;
            }
        }
    }

    async fn ensure_defaults(&self, progress: &mut Progress) -> Result<(), Refused> {
        if progress.has_defaults
            || self.defaults == ClusterDefaults::Auto && !self.has_controllers().await
        {
            return Ok(());
        }
        storage::ensure(&self.client).await?;
        // If another Service has the address, only cluster DNS is affected.
        if let Some(address) = self.dns_address
            && let Err(error) = service::ensure_dns(&self.client, address).await
        {
            if !matches!(error.code, 400..=428) {
                return Err(error);
            }
            tracing::warn!(%error, %address, "cannot create the Service kube-dns");
        }
        progress.has_defaults = true;
        Ok(())
    }

    async fn leave(&self, master_leases: &mut MasterLeases) -> Result<(), BootstrapError> {
        let left = master_leases.leave().await?;
        Ok(service::reconcile_endpoints(&self.client, &left, self.port).await?)
    }
}
