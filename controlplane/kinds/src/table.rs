//! The column definitions of each kind's table. Their order must match the cells of the kind's
//! `row`.

pub(crate) mod storage;

use crate::strategy::Column;

const NAME_HELP: &str = "Name must be unique within a namespace. Is required when creating resources, although some resources may allow a client to request the generation of an appropriate name automatically. Name is primarily intended for creation idempotence and configuration definition. Cannot be updated. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names#names";
const AGE_HELP: &str = "CreationTimestamp is a timestamp representing the server time when this object was created. It is not guaranteed to be set in happens-before order across separate operations. Clients may not set this value. It is represented in RFC3339 form and is in UTC.\n\nPopulated by the system. Read-only. Null for lists. More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#metadata";

pub(crate) const NAME: Column =
    Column { name: "Name", kind: "string", format: "name", priority: 0, description: NAME_HELP };
pub(crate) const AGE: Column = text("Age", AGE_HELP);

pub(crate) const fn text(name: &'static str, description: &'static str) -> Column {
    Column { name, kind: "string", format: "", priority: 0, description }
}

const fn wide(name: &'static str, description: &'static str) -> Column {
    Column { name, kind: "string", format: "", priority: 1, description }
}

const fn number(name: &'static str, description: &'static str) -> Column {
    Column { name, kind: "integer", format: "", priority: 0, description }
}

pub(crate) const CONFIGMAP: &[Column] =
    &[NAME, text("Data", "Data contains the configuration data."), AGE];

pub(crate) const SECRET: &[Column] = &[
    NAME,
    text("Type", "Used to facilitate programmatic handling of secret data."),
    text("Data", "Data contains the secret data."),
    AGE,
];

// The count of secrets is gone from this table since 1.35.
pub(crate) const SERVICE_ACCOUNT: &[Column] = &[NAME, AGE];

pub(crate) const NAMESPACE: &[Column] = &[NAME, text("Status", "The status of the namespace"), AGE];

pub(crate) const LEASE: &[Column] = &[
    NAME,
    text("Holder", "holderIdentity contains the identity of the holder of a current lease."),
    AGE,
];

pub(crate) const CERTIFICATE_SIGNING_REQUEST: &[Column] = &[
    NAME,
    AGE,
    text("SignerName", "The signer that is asked for the certificate."),
    text("Requestor", "The user who made the request."),
    text("RequestedDuration", "How long the certificate is to be valid."),
    text(
        "Condition",
        "Whether the request is approved, denied or failed, and the certificate issued.",
    ),
];

pub(crate) const CUSTOM_RESOURCE_DEFINITION: &[Column] = &[
    NAME,
    text("Scope", "Cluster/Namespaced"),
    text("Versions", "Served versions"),
    Column { name: "Created At", kind: "date", ..AGE },
    wide("Group", "API group"),
    wide("Kind", "CustomResource kind"),
    wide("ShortNames", "Short names"),
    Column { kind: "boolean", ..wide("Established", "Established status") },
];

pub(crate) const API_SERVICE: &[Column] = &[
    NAME,
    text("Service", "The Service whose endpoints answer, or Local."),
    text("Available", "Whether requests can be answered."),
    AGE,
];

pub(crate) const WEBHOOK_CONFIGURATION: &[Column] =
    &[NAME, number("Webhooks", "How many webhooks the configuration has."), AGE];

pub(crate) const MUTATING_ADMISSION_POLICY: &[Column] = &[
    NAME,
    number("Mutations", "How many mutations the policy has."),
    text("ParamKind", "The kind of the objects that the policy has as parameters."),
    AGE,
];

pub(crate) const VALIDATING_ADMISSION_POLICY: &[Column] = &[
    NAME,
    number("Validations", "How many validations the policy has."),
    text("ParamKind", "The kind of the objects that the policy has as parameters."),
    AGE,
];

pub(crate) const ADMISSION_POLICY_BINDING: &[Column] = &[
    NAME,
    text("PolicyName", "The policy that is bound."),
    text("ParamRef", "The objects that the policy gets as parameters."),
    AGE,
];

pub(crate) const ENDPOINTS: &[Column] =
    &[NAME, text("Endpoints", "The set of all endpoints is the union of all subsets."), AGE];

pub(crate) const ENDPOINT_SLICE: &[Column] = &[
    NAME,
    text("AddressType", "addressType specifies the type of address carried by this EndpointSlice."),
    text(
        "Ports",
        "ports specifies the list of network ports exposed by each endpoint in this slice.",
    ),
    text("Endpoints", "endpoints is a list of unique endpoints in this slice."),
    AGE,
];

pub(crate) const EVENT: &[Column] = &[
    text("Last Seen", "The time at which the most recent occurrence of this event was recorded."),
    text("Type", "Type of this event (Normal, Warning), new types could be added in the future"),
    text(
        "Reason",
        "This should be a short, machine understandable string that gives the reason for the transition into the object's current status.",
    ),
    text("Object", "The object that this event is about."),
    wide("Subobject", "The part of the object that this event is about."),
    wide(
        "Source",
        "The component reporting this event. Should be a short machine understandable string.",
    ),
    text("Message", "A human-readable description of the status of this operation."),
    wide(
        "First Seen",
        "The time at which the event was first recorded. (Time of server receipt is in TypeMeta.)",
    ),
    wide("Count", "The number of times this event has occurred."),
    Column { name: "Name", kind: "string", format: "name", priority: 1, description: NAME_HELP },
];

pub(crate) const NODE: &[Column] = &[
    NAME,
    text("Status", "The status of the node"),
    text("Roles", "The roles of the node"),
    AGE,
    text("Version", "Kubelet Version reported by the node."),
    wide("Internal-IP", "List of addresses reachable to the node."),
    wide("External-IP", "List of addresses reachable to the node."),
    wide(
        "OS-Image",
        "OS Image reported by the node from /etc/os-release (e.g. Debian GNU/Linux 7 (wheezy)).",
    ),
    wide(
        "Kernel-Version",
        "Kernel Version reported by the node from 'uname -r' (e.g. 3.16.0-0.bpo.4-amd64).",
    ),
    wide(
        "Container-Runtime",
        "ContainerRuntime Version reported by the node through runtime remote API (e.g. containerd://1.4.2).",
    ),
];

pub(crate) const POD: &[Column] = &[
    NAME,
    text("Ready", "The aggregate readiness state of this pod for accepting traffic."),
    text("Status", "The aggregate status of the containers in this pod."),
    text(
        "Restarts",
        "The number of times the containers in this pod have been restarted and when the last container in this pod has restarted.",
    ),
    AGE,
    wide(
        "IP",
        "podIP address allocated to the pod. Routable at least within the cluster. Empty if not yet allocated.",
    ),
    wide("Node", "NodeName indicates in which node this pod is scheduled."),
    wide(
        "Nominated Node",
        "nominatedNodeName is set only when this pod preempts other pods on the node, but it cannot be scheduled right away as preemption victims receive their graceful termination periods.",
    ),
    wide(
        "Readiness Gates",
        "If specified, all readiness gates will be evaluated for pod readiness.",
    ),
];

pub(crate) const DEPLOYMENT: &[Column] = &[
    NAME,
    text("Ready", "Number of the pod with ready state"),
    text(
        "Up-to-date",
        "Total number of non-terminated pods targeted by this deployment that have the desired template spec.",
    ),
    text(
        "Available",
        "Total number of available non-terminating pods (ready for at least minReadySeconds) targeted by this deployment.",
    ),
    AGE,
    wide("Containers", "Names of each container in the template."),
    wide("Images", "Images referenced by each container in the template."),
    wide("Selector", "Label selector for pods."),
];

pub(crate) const REPLICA_SET: &[Column] = &[
    NAME,
    number("Desired", "Replicas is the number of desired pods."),
    number("Current", "Replicas is the most recently observed number of non-terminating pods."),
    number(
        "Ready",
        "The number of non-terminating pods targeted by this ReplicaSet with a Ready Condition.",
    ),
    AGE,
    wide("Containers", "Names of each container in the template."),
    wide("Images", "Images referenced by each container in the template."),
    wide("Selector", "Selector is a label query over pods that should match the replica count."),
];

pub(crate) const SERVICE: &[Column] = &[
    NAME,
    text("Type", "type determines how the Service is exposed."),
    text(
        "Cluster-IP",
        "clusterIP is the IP address of the service and is usually assigned randomly.",
    ),
    text(
        "External-IP",
        "externalIPs is a list of IP addresses for which nodes in the cluster will also accept traffic for this service.",
    ),
    text("Port(s)", "The list of ports that are exposed by this service."),
    AGE,
    wide(
        "Selector",
        "Route service traffic to pods with label keys and values matching this selector.",
    ),
];

const fn flag(name: &'static str, description: &'static str) -> Column {
    Column { name, kind: "boolean", format: "", priority: 0, description }
}

const fn date(name: &'static str, description: &'static str) -> Column {
    Column { name, kind: "date", format: "", priority: 0, description }
}

pub(crate) const PRIORITY_CLASS: &[Column] = &[
    NAME,
    number("Value", "value represents the integer value of this priority class."),
    flag(
        "Global-Default",
        "globalDefault specifies whether this PriorityClass should be considered as the default priority for pods that do not have any priority class.",
    ),
    AGE,
    text(
        "PreemptionPolicy",
        "preemptionPolicy is the Policy for preempting pods with lower priority.",
    ),
];

pub(crate) const POD_TEMPLATE: &[Column] = &[
    NAME,
    text("Containers", "Names of each container in the template."),
    text("Images", "Images referenced by each container in the template."),
    text("Pod Labels", "The labels for the pod template."),
];

pub(crate) const CONTROLLER_REVISION: &[Column] = &[
    NAME,
    text("Controller", "Controller of the object"),
    text("Revision", "Revision indicates the revision of the state represented by Data."),
    AGE,
];

pub(crate) const DAEMON_SET: &[Column] = &[
    NAME,
    number("Desired", "The total number of nodes that should be running the daemon pod."),
    number(
        "Current",
        "The number of nodes that are running at least 1 daemon pod and are supposed to run the daemon pod.",
    ),
    number(
        "Ready",
        "The number of nodes that should be running the daemon pod and have one or more of the daemon pod running with a Ready Condition.",
    ),
    number("Up-to-date", "The total number of nodes that are running updated daemon pod"),
    number(
        "Available",
        "The number of nodes that should be running the daemon pod and have one or more of the daemon pod running and available.",
    ),
    text("Node Selector", "A selector which must be true for the pod to fit on a node."),
    AGE,
    wide("Containers", "Names of each container in the template."),
    wide("Images", "Images referenced by each container in the template."),
    wide("Selector", "A label query over pods that are managed by the daemon set."),
];

pub(crate) const STATEFUL_SET: &[Column] = &[
    NAME,
    text("Ready", "Number of the pod with ready state"),
    AGE,
    wide("Containers", "Names of each container in the template."),
    wide("Images", "Images referenced by each container in the template."),
];

pub(crate) const REPLICATION_CONTROLLER: &[Column] = &[
    NAME,
    number("Desired", "Replicas is the number of desired replicas."),
    number("Current", "Replicas is the most recently observed number of replicas."),
    number("Ready", "The number of ready replicas for this replication controller."),
    AGE,
    wide("Containers", "Names of each container in the template."),
    wide("Images", "Images referenced by each container in the template."),
    wide("Selector", "Selector is a label query over pods that should match the Replicas count."),
];

/// The columns of resource metrics, named as in metrics-server.
pub(crate) const USAGE: &[Column] = &[
    NAME,
    measured("cpu", "quantity"),
    measured("memory", "quantity"),
    measured("Window", "duration"),
];

const fn measured(name: &'static str, format: &'static str) -> Column {
    Column { name, kind: "string", format, priority: 0, description: "" }
}

pub(crate) const HORIZONTAL_POD_AUTOSCALER: &[Column] = &[
    NAME,
    text("Reference", "What is scaled."),
    text("Targets", "What is measured, and what is aimed at."),
    text("MinPods", "The least number of replicas."),
    text("MaxPods", "The greatest number of replicas."),
    text("Replicas", "How many replicas there are."),
    AGE,
];

pub(crate) const ROLE: &[Column] = &[
    NAME,
    date(
        "Created At",
        "CreationTimestamp is a timestamp representing the server time when this object was created.",
    ),
];

pub(crate) const ROLE_BINDING: &[Column] = &[
    NAME,
    text(
        "Role",
        "RoleRef can reference a Role in the current namespace or a ClusterRole in the global namespace.",
    ),
    AGE,
    wide("Users", "Users in the roleBinding"),
    wide("Groups", "Groups in the roleBinding"),
    wide("ServiceAccounts", "ServiceAccounts in the roleBinding"),
];

pub(crate) const RESOURCE_QUOTA: &[Column] = &[
    NAME,
    text(
        "Request",
        "Request represents a minimum amount of cpu/memory that a container may consume.",
    ),
    text(
        "Limit",
        "Limits control the maximum amount of cpu/memory that a container may use independent of contention on the node.",
    ),
    AGE,
];

pub(crate) const RUNTIME_CLASS: &[Column] = &[
    NAME,
    text(
        "Handler",
        "handler specifies the underlying runtime and configuration that the CRI implementation will use to handle pods of this class.",
    ),
    AGE,
];

pub(crate) const INGRESS_CLASS: &[Column] = &[
    NAME,
    text(
        "Controller",
        "controller refers to the name of the controller that should handle this class.",
    ),
    text("Parameters", "A reference to a resource with additional parameters"),
    AGE,
];

pub(crate) const POD_DISRUPTION_BUDGET: &[Column] = &[
    NAME,
    text("Min Available", "The minimum number of pods that must be available."),
    text("Max Unavailable", "The maximum number of pods that may be unavailable."),
    number("Allowed Disruptions", "Calculated number of pods that may be disrupted at this time."),
    AGE,
];
pub(crate) const NETWORK_POLICY: &[Column] = &[
    NAME,
    text(
        "Pod-Selector",
        "podSelector selects the pods to which this NetworkPolicy object applies.",
    ),
    AGE,
];

pub(crate) const INGRESS: &[Column] = &[
    NAME,
    text(
        "Class",
        "The name of the IngressClass resource that should be used for additional configuration",
    ),
    text("Hosts", "Hosts that incoming requests are matched against before the ingress rule"),
    text("Address", "Address is a list containing ingress points for the load-balancer"),
    text("Ports", "Ports of TLS configurations that open"),
    AGE,
];

pub(crate) const JOB: &[Column] = &[
    NAME,
    text("Status", "Status of the job."),
    text(
        "Completions",
        "Completions specifies the desired number of successfully finished pods the job should be run with.",
    ),
    text("Duration", "Time required to complete the job."),
    AGE,
    wide("Containers", "Names of each container in the template."),
    wide("Images", "Images referenced by each container in the template."),
    wide("Selector", "A label query over pods that should match the pod count."),
];

pub(crate) const CRON_JOB: &[Column] = &[
    NAME,
    text("Schedule", "The schedule in Cron format."),
    text("Timezone", "The time zone name for the given schedule."),
    flag("Suspend", "This flag tells the controller to suspend subsequent executions."),
    number("Active", "A list of pointers to currently running jobs."),
    text("Last Schedule", "Information when was the last time the job was successfully scheduled."),
    AGE,
    wide("Containers", "Names of each container in the template."),
    wide("Images", "Images referenced by each container in the template."),
    wide("Selector", "A label query over pods that should match the pod count."),
];
