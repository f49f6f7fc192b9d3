//! The API server's settings, with kube-apiserver's defaults.
//!
//! `listen` is the bound address. `advertise_address` goes into certificates and the endpoints of
//! the `kubernetes` Service.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use kijabi_common::ip::{self, Dual, Family, IpNet, OfFamily as _};
use kijabi_kinds::kind::Kind;
use kijabi_model::version::Level;
use kijabi_store_client::TlsFiles;

use crate::backend::storage::StoreOverride;
use crate::history::HistoryConfig;
use crate::security::admission::AdmissionConfig;
use crate::security::audit::AuditConfig;
use crate::security::authn::AuthenticationConfig;
use crate::security::authn::token::Issuers;
use crate::security::authz::AuthorizationConfig;

/// When a server creates what Kijabi's clusters have beyond Kubernetes' own bootstrap objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClusterDefaults {
    /// At its start: the Service `kube-dns`, the StorageClass `local-path`, and the roles of Kijabi's
    /// node agents and of joining machines.
    #[default]
    Always,
    /// The roles at its start, the Service and the StorageClass once a controller manager has run.
    Auto,
    /// Never, as kube-apiserver.
    Never,
}

/// The settings of one API server.
#[derive(Clone, Debug)]
pub struct Config {
    /// Where to listen. Port 0 takes a free one.
    pub listen: SocketAddr,
    /// The address others reach this server at. If it is not given, it is that of `listen`, and where
    /// that is unspecified or loopback, the machine's own.
    pub advertise_address: Option<IpAddr>,
    /// The store, such as `http://127.0.0.1:2379`.
    pub etcd_endpoints: Vec<String>,
    /// Resources that are kept in other stores.
    pub etcd_overrides: Vec<StoreOverride>,
    /// TLS files for all stores.
    pub etcd_tls: TlsFiles,
    /// The folder of certificates and keys; created at the first start.
    pub pki_dir: PathBuf,
    /// The addresses of services.
    pub service_ranges: ServiceRanges,
    /// The API level to run at instead of the store's. A store at a lower level is raised permanently.
    pub level: Option<Level>,
    /// The ports of services of type NodePort: first and last.
    pub node_ports: (u16, u16),
    /// Whether a request without credentials is taken as `system:anonymous` (and then mostly
    /// answered 403); if not, it is answered 401. Health and version are open either way.
    pub anonymous_auth: bool,
    /// Service account token issuers. The first issues tokens, and all are accepted. If empty,
    /// there are defaults.
    pub service_account_issuers: Vec<String>,
    /// The audiences that tokens for this server must name. Defaults to the issuers.
    pub api_audiences: Vec<String>,
    /// The private key that signs such tokens; `sa.key` among the certificates if not given.
    pub service_account_signing_key_file: Option<PathBuf>,
    /// Additional verification keys, besides `sa.key` and `sa.pub`.
    pub service_account_key_files: Vec<PathBuf>,
    /// Whether the token injected into a pod stays valid beyond its hour.
    pub extend_token_expiration: bool,
    /// The cluster's DNS domain.
    pub cluster_domain: String,
    /// More names or addresses for the serving certificate.
    pub extra_names: Vec<String>,
    /// This machine's host name.
    pub hostname: String,
    /// Whether node agents may be reached at loopback addresses: simulated and one-machine
    /// clusters only.
    pub allow_loopback_nodes: bool,
    /// Most read-only requests at a time.
    pub read_only_in_flight_max: usize,
    /// Most mutating requests at a time.
    pub mutating_in_flight_max: usize,
    /// Authenticators besides client certificates and service account tokens.
    pub authentication: AuthenticationConfig,
    /// Which admission plugins run, and their configuration.
    pub admission: AdmissionConfig,
    /// The audit log.
    pub audit: AuditConfig,
    /// The `EncryptionConfiguration` file.
    pub encryption_provider_config: Option<PathBuf>,
    /// Whether that file is read again when it changes.
    pub encryption_provider_config_reloads: bool,
    /// The history of objects.
    pub history: HistoryConfig,
    /// What it creates beyond Kubernetes' bootstrap objects.
    pub cluster_defaults: ClusterDefaults,
    /// Certificates in place of those in `pki_dir`, and the versions and ciphers of TLS.
    pub tls: TlsConfig,
    /// The authorizer chain.
    pub authorization: AuthorizationConfig,
    /// Whether bootstrap tokens authenticate.
    pub bootstrap_token_auth: bool,
    /// The prefix of all keys in the store.
    pub etcd_prefix: String,
    /// How long a request may take, unless it is a watch or a stream.
    pub request_timeout: Duration,
    /// Built-in resources that are neither served nor shown in discovery.
    pub disabled_kinds: Vec<&'static Kind>,
    /// The flags that `/flagz` shows, by name.
    pub flags: BTreeMap<String, String>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 6443)),
            advertise_address: None,
            etcd_endpoints: vec!["http://127.0.0.1:2379".into()],
            etcd_overrides: Vec::new(),
            etcd_tls: TlsFiles::default(),
            pki_dir: PathBuf::from("/etc/kubernetes/pki"),
            service_ranges: ServiceRanges(IpNet::new_assert([10, 96, 0, 0].into(), 16).into()),
            level: None,
            node_ports: (30_000, 32_767),
            anonymous_auth: false,
            service_account_issuers: Vec::new(),
            api_audiences: Vec::new(),
            service_account_signing_key_file: None,
            service_account_key_files: Vec::new(),
            extend_token_expiration: true,
            cluster_domain: "cluster.local".into(),
            extra_names: Vec::new(),
            hostname: "localhost".into(),
            allow_loopback_nodes: false,
            read_only_in_flight_max: 400,
            mutating_in_flight_max: 200,
            authentication: AuthenticationConfig::default(),
            admission: AdmissionConfig::default(),
            audit: AuditConfig::default(),
            encryption_provider_config: None,
            encryption_provider_config_reloads: false,
            history: HistoryConfig::default(),
            cluster_defaults: ClusterDefaults::default(),
            tls: TlsConfig::default(),
            authorization: AuthorizationConfig::default(),
            bootstrap_token_auth: true,
            etcd_prefix: "/registry".into(),
            request_timeout: Duration::from_secs(60),
            disabled_kinds: Vec::new(),
            flags: BTreeMap::new(),
        }
    }
}

impl Config {
    /// The token issuers and audiences, with defaults applied.
    pub(crate) fn issuers(&self) -> Issuers {
        let mut names = self.service_account_issuers.clone();
        if names.is_empty() {
            let short = "https://kubernetes.default.svc".to_owned();
            let names_of_kubeadm = format!("{short}.{}", self.cluster_domain);
            names = vec![short, names_of_kubeadm];
        }
        let audiences =
            if self.api_audiences.is_empty() { names.clone() } else { self.api_audiences.clone() };
        Issuers { names, audiences }
    }

    /// The address others reach this server at.
    pub fn advertised(&self) -> IpAddr {
        let given = self.advertise_address.filter(|address| !address.is_unspecified());
        let listen = Some(self.listen.ip()).filter(|ip| !ip.is_unspecified() && !ip.is_loopback());
        given.or(listen).unwrap_or_else(machine_address)
    }

    /// The address in kubeconfigs. Unless one is advertised on purpose, clients on this machine need
    /// none that may change.
    pub fn client_address(&self) -> IpAddr {
        let given = self.advertise_address.filter(|address| !address.is_unspecified());
        let listen = Some(self.listen.ip()).filter(|ip| !ip.is_unspecified());
        given.or(listen).unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
    }
}

/// The machine's address on the interface of its default route, else any that is not loopback.
fn machine_address() -> IpAddr {
    // Nothing is sent to a UDP socket's peer before a write; the kernel only picks our address.
    let routed = || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9))?;
        socket.local_addr()
    };
    if let Ok(address) = routed()
        && !address.ip().is_unspecified()
    {
        return address.ip();
    }
    lowest_usable(assigned(), Family::V4).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

fn assigned() -> impl Iterator<Item = IpAddr> {
    pnet_datalink::interfaces().into_iter().flat_map(|it| it.ips).map(|it| it.ip())
}

/// An IPv6 address that is link-local would need a zone.
fn lowest_usable(all: impl Iterator<Item = IpAddr>, family: Family) -> Option<IpAddr> {
    let all = all.filter(|it| it.family() == family && !it.is_loopback());
    all.filter(|it| it.is_ipv4() || !ip::is_link_local(*it)).min()
}

/// The machine's IPv6 address on the interface of its default route, else its lowest global one.
pub(crate) fn machine_ipv6_address() -> Option<IpAddr> {
    let routed = || {
        let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
        socket.connect((Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), 9))?;
        socket.local_addr()
    };
    let listed = || lowest_usable(assigned(), Family::V6);
    routed().ok().map(|it| it.ip()).filter(|it| !ip::is_link_local(*it)).or_else(listed)
}

/// The range of Services' addresses, or one of each family. It is written `A` or `A,B`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceRanges(Dual<IpNet>);

impl ServiceRanges {
    /// The ranges, the primary one first.
    pub fn all(self) -> Dual<IpNet> {
        self.0
    }

    /// The address of the Service `kubernetes`.
    pub fn api_address(self) -> IpAddr {
        let range = self.0.first();
        range.family().address(ip::number(range.network()) + 1)
    }

    /// The address of the cluster's DNS, which is kubeadm's, if there is room for it.
    pub fn dns_address(self) -> Option<IpAddr> {
        ip::nth(self.0.first(), 10)
    }

    /// Checks a range's size. Fewer than 4 addresses cannot hold the `kubernetes` Service.
    pub(crate) fn check(range: IpNet) -> Result<(), String> {
        let (longest, shortest) = (range.family().bits() - 2, range.family().pick(8, 64));
        match range.prefix_len() {
            it if it < shortest => Err(format!("{range} is too large: at most a /{shortest}")),
            it if it > longest => Err(format!("{range} is too small: at least a /{longest}")),
            _ => Ok(()),
        }
    }
}

impl std::str::FromStr for ServiceRanges {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let ranges: Dual<IpNet> = text.parse()?;
        ranges.iter().try_for_each(Self::check).map(|()| Self(ranges))
    }
}

/// A certificate file and its key file.
pub type PairFiles = (PathBuf, PathBuf);

/// The TLS flags of kube-apiserver.
#[derive(Clone, Debug, Default)]
pub struct TlsConfig {
    /// The serving certificate.
    pub serving: Option<PairFiles>,
    /// The CAs of clients, in place of the server's own.
    pub client_ca_file: Option<PathBuf>,
    /// The client certificate for kubelets.
    pub kubelet_client: Option<PairFiles>,
    /// The CA bundle for kubelets' serving certificates.
    pub kubelet_ca_file: Option<PathBuf>,
    /// The client certificate for extension API servers.
    pub proxy_client: Option<PairFiles>,
    /// Whether TLS 1.2 is refused.
    pub requires_tls13: bool,
    /// The cipher suites of TLS 1.2 by their IANA names; all if there is none.
    pub cipher_suites: Vec<String>,
    /// Whether kubeconfigs of the server's own CA are handed out. They work beside any of these files.
    pub has_own_clients: bool,
    /// Whether the directory of certificates lasts for this start only. Then nobody else can know its
    /// keys: they are not published, and nodes are verified only if `kubelet_ca_file` is given.
    pub is_pki_temporary: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_counts_from_its_first_address() {
        let ranges: ServiceRanges = "10.96.3.7/16".parse().unwrap();
        assert_eq!(ranges.api_address(), Ipv4Addr::new(10, 96, 0, 1));
        for bad in ["10.96.0.0", "10.96.0.0/33", "10.96.0.0/31", "x/16"] {
            assert!(bad.parse::<ServiceRanges>().is_err(), "{bad}");
        }
    }

    #[test]
    fn the_default_advertise_address_is_not_loopback() {
        let config = |listen: [u8; 4], advertise: Option<[u8; 4]>| Config {
            listen: (listen, 6443).into(),
            advertise_address: advertise.map(IpAddr::from),
            ..Config::default()
        };
        let shown = |config: Config| (config.advertised(), config.client_address());
        let machine = machine_address();
        let loopback = IpAddr::from([127, 0, 0, 1]);
        let (one, two) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2]));
        assert_eq!(shown(config([0; 4], None)), (machine, loopback));
        assert_eq!(shown(config([127, 0, 0, 1], None)), (machine, loopback));
        assert_eq!(shown(config([192, 0, 2, 1], None)), (one, one));
        assert_eq!(shown(config([192, 0, 2, 1], Some([192, 0, 2, 2]))), (two, two));
    }

    #[test]
    fn own_addresses_are_found_without_a_default_route() {
        let all = ["127.0.0.1", "::1", "fe80::1", "2001:db8::7", "198.51.100.9", "198.51.100.7"];
        let found = |family| lowest_usable(all.iter().map(|it| it.parse().unwrap()), family);
        assert_eq!(found(Family::V4), "198.51.100.7".parse().ok());
        assert_eq!(found(Family::V6), "2001:db8::7".parse().ok());
    }
}
