//! Errors of a scheduling attempt. Their messages appear in the pod's events and conditions.

use kijabi_client::{Key, message_of};

use crate::limits::POD_DEVICES_MAX;

/// Why a pod's ResourceClaims cannot be used on any node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClaimError {
    #[error("ResourceClaim not created yet")]
    NotCreated,
    #[error("could not find ResourceClaim \"{0}\"")]
    NotFound(Key),
    #[error("resourceclaim {0:?} is being deleted")]
    Terminating(String),
    #[error("{0}")]
    NotOwned(String),
    #[error("resourceclaim in use")]
    TooManyConsumers,
    #[error("resource claim {0} is in the process of being allocated")]
    AllocationInFlight(Key),
    #[error("cannot schedule extended resource claim")]
    StaleExtendedClaim,
    #[error("more than {} device requests", POD_DEVICES_MAX)]
    TooManyRequests,
    #[error("request {request}: device class {class} does not exist")]
    ClassNotFound { request: String, class: String },
    #[error("request {request}: {detail}")]
    InvalidSelector { request: String, detail: String },
    #[error(transparent)]
    Allocation(#[from] AllocationError),
    #[error("timed out trying to allocate devices")]
    BudgetExhausted,
    #[error("device binding failed: claim={claim}, reason={reason}, message={message:?}")]
    BindingFailed { claim: String, reason: String, message: String },
    #[error("device binding timeout: claim={0}")]
    BindingTimeout(String),
}

/// What the allocator on one node takes for a mistake. It ends the attempt, even if other nodes fit.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum AllocationError {
    /// `owner` is the claim or class that has the selector.
    #[error("{owner}: selector #{index} on device {device}: CEL runtime error: {fault}")]
    Selector { owner: String, index: usize, device: String, fault: String },
    #[error("{request}: asks for all devices, but resource pool {pool} is currently being updated")]
    IncompletePool { request: String, pool: String },
    #[error(
        "{request}: cannot add device {device} because a claim constraint would not be satisfied"
    )]
    Constraint { request: String, device: String },
    #[error("claim {claim}: number of requested devices {count} exceeds the claim limit of {max}")]
    TooManyDevices { claim: Key, count: usize, max: usize },
}

/// Why the binding cycle of an assumed pod failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BindError {
    #[error("running PreBind plugin {0:?}: {1}")]
    PreBind(&'static str, Box<Self>),
    #[error("binding volumes: {0}")]
    WaitingForVolumes(Box<Self>),
    #[error("binding rejected: {0}")]
    Rejected(Box<Self>),
    #[error("{}", message_of(.0))]
    Api(#[from] kube::Error),
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error(transparent)]
    Extender(#[from] ExtenderError),
    #[error("{0} {1:?} not found")]
    NotFound(&'static str, String),
    #[error("pod does not exist any more")]
    PodDeleted,
    #[error("context deadline exceeded")]
    Timeout,
    #[error("provisioning failed for PVC {0:?}")]
    ProvisioningFailed(String),
    #[error("pv {volume:?} node affinity doesn't match node {node:?}")]
    VolumeNodeAffinity { volume: String, node: String },
    #[error("claim {0} was changed in the meantime")]
    ClaimChanged(Key),
    #[error("the API server dropped extendedResourceClaimStatus")]
    StatusDropped,
}

/// Why an extender gave no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExtenderError {
    #[error("failed {verb} with extender at URL {url}: {cause}")]
    Call { verb: String, url: String, cause: String },
    /// The `Error` field of its response.
    #[error("{0}")]
    Reported(String),
    #[error("the pod was deleted")]
    PodDeleted,
}
