//! The keys of labels, annotations and taints that more than one component uses.
//!
//! New keys of Kijabi's own begin with `kijabi.io/`.

/// The label with a node's host name.
pub const HOSTNAME: &str = "kubernetes.io/hostname";
/// The label and taint of control plane nodes.
pub const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// The label that ties an EndpointSlice to its Service.
pub const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// The label that marks Endpoints and slices of headless Services.
pub const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// The taint of a node that is not ready.
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// The taint of a node that has stopped reporting.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// The taint of a cordoned node.
pub const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// The annotation of a mirror pod.
pub const MIRROR: &str = "kubernetes.io/config.mirror";
/// The annotation that orders pods for scaling down.
pub const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
/// The deprecated annotation of a pod's seccomp profile.
pub const SECCOMP_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
/// The prefix of the deprecated annotation of a container's seccomp profile.
pub const SECCOMP_CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";
/// The prefix of the deprecated annotation of a container's AppArmor profile.
pub const APPARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
/// The deprecated annotation of an Ingress's class.
pub const INGRESS_CLASS: &str = "kubernetes.io/ingress.class";
/// The deprecated annotation of a claim's class.
pub const STORAGE_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
/// The signer of client certificates.
pub const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
/// The key in a user's `extra` that identifies the credential.
pub const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
/// The annotation of a node with its ingress controller's ports.
pub const INGRESS_PORTS: &str = "kijabi.io/ingress-ports";
/// The annotation of a node with the ports that no Service may take, such as `22/TCP,4789/UDP`.
pub const RESERVED_PORTS: &str = "kijabi.io/reserved-ports";
/// `enabled` or `disabled`: whether LoadBalancer Services may get a node's address.
pub const SERVICE_LB: &str = "kijabi.io/servicelb";
/// The provisioner, finalizer and annotation of local volumes.
pub const LOCAL_PATH: &str = "kijabi/local-path";
/// The label with a local volume's node.
pub const NODE_LABEL: &str = "kijabi/node";
/// The annotation of an EndpointSlice with the time of the change that it was last written for.
pub const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";
/// The declared feature of nodes that resize pod-level resources.
pub const RESIZES_POD_LEVEL: &str = "InPlacePodLevelResourcesVerticalScaling";
/// The declared feature of nodes that resize init containers other than sidecars.
pub const RESIZES_INIT_CONTAINERS: &str = "InPlacePodVerticalScalingInitContainers";
/// The declared feature of nodes that know the restart action `RestartAllContainers`.
pub const RESTARTS_ALL_CONTAINERS: &str = "RestartAllContainersOnContainerExits";

/// An annotation with a CRD's UID, once its objects are gone. It tells the garbage collector that
/// the finalizer was not removed by force.
pub const EMPTIED: &str = "kijabi.io/emptied";

/// Annotations of the built-in ingress controller's class.
pub mod ingress {
    /// The addresses of the proxies whose `X-Forwarded-*` headers are believed.
    pub const FORWARDED_HEADERS_FROM: &str = "kijabi.io/forwarded-headers-from";
    /// The addresses of the proxies that speak the PROXY protocol.
    pub const PROXY_PROTOCOL_FROM: &str = "kijabi.io/proxy-protocol-from";
    /// The default of ingress-nginx's annotation `ssl-redirect`.
    pub const SSL_REDIRECT: &str = "kijabi.io/ssl-redirect";
    /// The default of ingress-nginx's annotation `force-ssl-redirect`.
    pub const FORCE_SSL_REDIRECT: &str = "kijabi.io/force-ssl-redirect";
    /// The namespaces, or `*`, that may use all hosts. It can also be on an Ingress or a Service.
    pub const SHARE_WITH: &str = "kijabi.io/share-with";
    /// The controller's record of which namespace had a host first, where ages say otherwise.
    pub const HOST_CLAIMS: &str = "kijabi.io/host-claims";
}
