//! Flags of `kijabi envtest` and `kijabi test-cluster`.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The default number of hollow nodes.
pub(crate) const NODES: u32 = 1;

/// What runs beside the API server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Controllers {
    /// Nothing: objects change only when a client changes them.
    None,
    /// The garbage collector and the deletion of namespaces.
    Gc,
    /// All controllers, the scheduler, and simulated nodes on which pods become Ready.
    All,
}

#[derive(clap::Args, Debug)]
pub(crate) struct TestCluster {
    /// What runs beside the API server.
    #[arg(long, env = "KIJABI_TEST_CONTROLLERS", default_value = "all")]
    pub(crate) controllers: Controllers,
    /// Serve the API of this version of Kubernetes, such as 1.36; the newest if not given.
    #[arg(long, value_name = "VERSION", value_parser = super::kube::level)]
    pub(crate) emulated_version: Option<kijabi_model::version::Level>,
    /// Simulated nodes, with `--controllers all`.
    #[arg(long, default_value_t = NODES, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub(crate) nodes: u32,
    /// Range of services' addresses, or one of each IP family as A,B. Simulated nodes and their pods
    /// get addresses of the same families.
    #[arg(long, alias = "service-cluster-ip-range", default_value = super::machine::SERVICE_CIDR)]
    pub(crate) service_cidr: kijabi_apiserver::ServiceRanges,
    /// Range of all pods' addresses, or one of each IP family as A,B, of which each Node gets a part;
    /// 172.16.0.0/12 and fd00:16::/48 if not given.
    #[arg(long, alias = "cluster-cidr", value_parser = super::ranges)]
    pub(crate) pod_network_cidr: Option<String>,
    /// Keep the store in /dev/shm instead of the temporary directory, so that no write waits for a disk.
    #[arg(long)]
    pub(crate) in_memory: bool,
    /// Keep the history of objects, for `kijabi history`, `at` and `undo`.
    #[arg(long)]
    pub(crate) history: bool,
    /// Start with the objects of a cluster that was saved to this file.
    #[arg(long, value_name = "FILE")]
    pub(crate) from: Option<PathBuf>,
    /// Save the cluster to this file at its end, unless the command fails.
    #[arg(long, value_name = "FILE")]
    pub(crate) save: Option<PathBuf>,
    /// Run this with KUBECONFIG set and end with its exit status. Without a command, the kubeconfig is
    /// printed as one line of JSON and the cluster runs until its parent process ends.
    #[arg(last = true)]
    pub(crate) command: Vec<OsString>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Envtest {
    /// The directory; kijabi/envtest in the user's cache directory if not given.
    pub(crate) directory: Option<PathBuf>,
    /// Let this directory's kube-apiserver serve the API of that version of Kubernetes, such as 1.36.
    #[arg(long, value_name = "VERSION", value_parser = super::kube::level)]
    pub(crate) emulated_version: Option<kijabi_model::version::Level>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct DemoMaster {
    /// The master's name.
    pub(crate) name: String,
    /// Address of its store member, for clients.
    pub(crate) store: SocketAddr,
    /// The same for the other members.
    pub(crate) peer: SocketAddr,
    /// Address of its API server.
    pub(crate) api: SocketAddr,
    /// All members, in the form of etcd's flag.
    pub(crate) initial_cluster: String,
    /// The tour's directory.
    pub(crate) directory: PathBuf,
}
