//! Installs add-ons as k3s does: from a directory of manifests, and from `HelmChart` objects.
//!
//! Both need administrator credentials. Objects are untyped JSON, since they may be of any kind.

mod api;
mod definitions;
mod failures;
mod helm;
mod manifests;
pub mod takeover;

use std::convert::Infallible;
use std::path::PathBuf;

use kijabi_client::events::{EventApi, Recorder};
use kijabi_common::tasks::Shutdown;

pub use self::failures::failures;

/// What the installers of one control plane machine need.
#[derive(Clone)]
pub struct Options {
    /// The administrator's client.
    pub client: kube::Client,
    /// This machine's name in leader elections.
    pub identity: String,
    /// The directory of manifests, which need not exist.
    pub manifests: PathBuf,
    /// The manifests whose objects are to be deleted.
    pub disabled: Vec<String>,
    /// Whether HelmCharts are installed.
    pub installs_charts: bool,
    /// The API server's port on control plane machines.
    pub api_port: u16,
}

/// Runs both installers until `shutdown`.
pub async fn run(options: Options, shutdown: Shutdown) -> Result<(), Infallible> {
    let connect = |component| {
        let (client, identity) = (options.client.clone(), options.identity.clone());
        let events =
            Recorder::spawn(client.clone(), component, identity, EventApi::Core, shutdown.clone());
        api::Api { client, events }
    };
    let files = async {
        tokio::select! {
            () = shutdown.wait() => {}
            () = manifests::run(connect("deploy"), &options.manifests, &options.disabled) => {}
        }
    };
    let charts = async {
        if options.installs_charts {
            helm::run(connect("helm-controller"), &options.identity, options.api_port, &shutdown)
                .await;
        }
    };
    tokio::join!(files, charts);
    Ok(())
}
