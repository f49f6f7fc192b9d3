//! The device requests of a claim, compiled, and which devices each of them accepts.

use std::sync::Arc;

use k8s_openapi::api::resource::v1::{
    DeviceClaim, DeviceClass, DeviceTaint, DeviceToleration, ExactDeviceRequest, ResourceClaim,
};
use kijabi_cel::DeviceSelector;
use kijabi_client::Key;

use crate::devices::{Device, Devices};
use crate::errors::{AllocationError, ClaimError};

/// One entry of `spec.devices.requests`: its alternatives, the preferred one first.
#[derive(Clone)]
pub(super) struct Request(pub(super) Vec<Alternative>);

/// The `exactly` of a request, or one item of its `firstAvailable`.
#[derive(Clone)]
pub(super) struct Alternative {
    /// The index of its claim among the pod's pending ones.
    pub(super) claim: usize,
    claim_key: Key,
    /// `request` or `request/subrequest`.
    pub(super) name: String,
    pub(super) spec: ExactDeviceRequest,
    pub(super) class: Arc<DeviceClass>,
    /// Those of the class come first: the request's may rely on them.
    selectors: Vec<DeviceSelector>,
}

pub(super) fn spec_of(claim: &ResourceClaim) -> Option<&DeviceClaim> {
    claim.spec.as_ref()?.devices.as_ref()
}

impl Request {
    pub(super) fn of(
        claim: &ResourceClaim,
        index: usize,
        devices: &Devices,
    ) -> Result<Vec<Self>, ClaimError> {
        let requests = spec_of(claim).into_iter().flat_map(|it| it.requests.iter().flatten());
        let compiled = requests.map(|request| {
            let exact = request.exactly.clone().map(|spec| (request.name.clone(), spec));
            let listed = request.first_available.iter().flatten().cloned().map(|sub| {
                let spec = ExactDeviceRequest {
                    allocation_mode: sub.allocation_mode,
                    capacity: sub.capacity,
                    count: sub.count,
                    device_class_name: sub.device_class_name,
                    selectors: sub.selectors,
                    tolerations: sub.tolerations,
                    ..ExactDeviceRequest::default()
                };
                (format!("{}/{}", request.name, sub.name), spec)
            });
            let all = listed.chain(exact);
            let all =
                all.map(|(name, it)| Alternative::new(index, Key::of(claim), name, it, devices));
            all.collect::<Result<_, _>>().map(Self)
        });
        compiled.collect()
    }
}

impl Alternative {
    fn new(
        claim: usize,
        claim_key: Key,
        name: String,
        spec: ExactDeviceRequest,
        devices: &Devices,
    ) -> Result<Self, ClaimError> {
        let class = &spec.device_class_name;
        let Some(class) = devices.classes.get(&Key::new("", class)).cloned() else {
            return Err(ClaimError::ClassNotFound { request: name, class: class.clone() });
        };
        let sources =
            class.spec.iter().flat_map(|it| &it.selectors).chain(&spec.selectors).flatten();
        let selectors = sources
            .filter_map(|it| Some(DeviceSelector::compile(&it.cel.as_ref()?.expression)))
            .collect::<Result<_, _>>()
            .map_err(|detail| ClaimError::InvalidSelector { request: name.clone(), detail })?;
        Ok(Self { claim, claim_key, name, spec, class, selectors })
    }

    /// How errors name it.
    pub(super) fn title(&self) -> String {
        format!("claim {}, request {}", self.claim_key, self.name)
    }

    pub(super) fn is_admin(&self) -> bool {
        self.spec.admin_access == Some(true)
    }

    /// How many devices it needs; `None` for all that match.
    pub(super) fn count(&self) -> Option<usize> {
        let count = usize::try_from(self.spec.count.unwrap_or(1)).unwrap_or(usize::MAX);
        (self.spec.allocation_mode.as_deref() != Some("All")).then_some(count)
    }

    /// Whether the `requests` of a constraint or configuration cover it. An empty list covers all.
    pub(super) fn is_among(&self, requests: Option<&[String]>) -> bool {
        let (requests, main) = (requests.unwrap_or_default(), self.name.split('/').next());
        requests.is_empty() || requests.iter().any(|it| *it == self.name || Some(&**it) == main)
    }

    pub(super) fn selects(
        &self,
        device: &Device,
        budget: &mut u64,
    ) -> Result<bool, AllocationError> {
        for (index, selector) in self.selectors.iter().enumerate() {
            let verdict = selector.matches(&device.input, budget);
            if !verdict.map_err(|fault| self.failure(index, device, fault.to_string()))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn failure(&self, index: usize, device: &Device, fault: String) -> AllocationError {
        let of_class = self.class.spec.iter().flat_map(|it| &it.selectors).flatten().count();
        let (owner, index) = match index.checked_sub(of_class) {
            Some(index) => (format!("claim {}", self.claim_key), index),
            None => (format!("class {}", self.spec.device_class_name), index),
        };
        AllocationError::Selector { owner, index, device: device.id().join("/"), fault }
    }

    pub(super) fn tolerates(&self, device: &Device) -> bool {
        device.spec.taints.iter().flatten().chain(&device.rule_taints).all(|taint| {
            !matches!(&*taint.effect, "NoSchedule" | "NoExecute")
                || self.spec.tolerations.iter().flatten().any(|it| covers(it, taint))
        })
    }
}

fn covers(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    toleration.key.as_ref().is_none_or(|key| *key == taint.key)
        && toleration.effect.as_ref().is_none_or(|effect| *effect == taint.effect)
        && (toleration.operator.as_deref() == Some("Exists") || toleration.value == taint.value)
}
