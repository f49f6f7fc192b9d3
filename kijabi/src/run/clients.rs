//! Identities and options of the control plane's roles, which `kijabi up` and `kijabi run` share.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use kijabi_common::metrics::Component;
use kijabi_lifecycle::kubeconfig;
use kijabi_lifecycle::machine::components::Components;
use kijabi_lifecycle::machine::disabled::{Disabled, HELM};
use kijabi_lifecycle::machine::ingress::IngressPorts;
use kijabi_pki::Pki;

use super::assembly::Assembly;
use super::failover::Paces;
use super::{serving, up};

/// The options for one machine's scheduler, controllers and ingress controller.
pub(crate) struct ControlPlaneClients<'a> {
    pub(crate) data: &'a Path,
    pub(crate) pki: &'a Pki,
    /// Where they reach the API, if not at the address of the kubeconfigs.
    pub(crate) via: Option<SocketAddr>,
    /// This machine's leader election identity.
    pub(crate) identity: String,
    pub(crate) paces: Paces,
    pub(crate) cluster_cidr: String,
    pub(crate) cluster_domain: &'a str,
    pub(crate) node_monitor_grace_period: Duration,
    /// Where scheduler and controllers serve their metrics, if anywhere.
    pub(crate) metrics_address: Option<IpAddr>,
    pub(crate) ingress_address: IpAddr,
    pub(crate) ingress_ports: IngressPorts,
}

/// The options of the installers of manifests and HelmCharts, as the administrator `client`.
pub(super) fn installers(
    client: kube::Client,
    identity: String,
    data: &Path,
    disabled: &Disabled,
    api_port: u16,
) -> kijabi_addons::Options {
    kijabi_addons::Options {
        client,
        identity,
        manifests: data.join(kijabi_lifecycle::machine::layout::MANIFESTS_DIR),
        disabled: disabled.manifests(),
        installs_charts: !disabled.has(HELM),
        api_port,
    }
}

impl ControlPlaneClients<'_> {
    /// Starts each component with its own client identity.
    pub(crate) async fn start(self, roles: &Assembly) -> anyhow::Result<()> {
        let kubeconfig = |user| self.pki.component_kubeconfig(user, None);
        let scheduler = kubeconfig("system:kube-scheduler")?;
        let manager = kubeconfig("system:kube-controller-manager")?;
        if let Some(address) = self.metrics_address {
            for (port, kubeconfig) in
                [(serving::SCHEDULER, &scheduler), (serving::CONTROLLERS, &manager)]
            {
                let reviewer = kubeconfig::anonymous_config(kubeconfig, self.via).await?;
                serving::start_in_machine(port, address, reviewer, roles.stopping()).await?;
            }
        }
        let client = kubeconfig::client(&scheduler, self.via, Some(Component::Scheduler)).await?;
        let (identity, config) = (self.identity.clone(), kijabi_scheduler::Config::default());
        let options =
            kijabi_scheduler::Options { client, identity, config, pace: self.paces.of_role() };
        roles.start_scheduler(options, Some(self.data.to_owned()));

        let anonymous = kubeconfig::anonymous_config(&manager, self.via).await?;
        let client = kubeconfig::client(&manager, self.via, Some(Component::Controllers)).await?;
        let options = kijabi_controllers::Options {
            anonymous_client: Some(kubeconfig::connect(anonymous, Some(Component::Controllers))?),
            root_ca_pem: self.pki.ca_pem().to_owned(),
            cluster_cidr: self.cluster_cidr.clone(),
            cluster_signing: Some(up::cluster_signing(self.data)),
            node_monitor_grace_period: self.node_monitor_grace_period,
            pace: self.paces.of_role(),
            ..kijabi_controllers::Options::new(client, self.identity.clone())
        };
        roles.start_controllers(options, Components::load(self.data)?.controllers);

        let options = kijabi_ingress::Options {
            client: kubeconfig::client(&kubeconfig(up::INGRESS_USER)?, self.via, None).await?,
            address: self.ingress_address,
            ports: (self.ingress_ports.0, self.ingress_ports.1),
            domain: Some(self.cluster_domain.to_owned()),
        };
        roles.start_ingress(options);
        Ok(())
    }
}
