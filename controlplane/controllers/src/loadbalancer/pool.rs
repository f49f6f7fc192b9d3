//! MetalLB's `IPAddressPool` and `L2Advertisement`. Unsupported fields are ignored.

use std::borrow::Cow;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kijabi_common::ip::{self, Family, OfFamily as _};
use serde::Deserialize;

const GROUP: &str = "metallb.io";
/// The name of the pools' CRD.
pub(crate) const DEFINITION: &str = "ipaddresspools.metallb.io";

/// Addresses that load balancers may have.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct IpAddressPool {
    #[serde(default)]
    pub(crate) metadata: ObjectMeta,
    #[serde(default)]
    pub(crate) spec: PoolSpec,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PoolSpec {
    #[serde(default)]
    addresses: Vec<String>,
    /// Whether to assign addresses to Services that do not name this pool.
    pub(crate) auto_assign: Option<bool>,
    /// Whether those that end in 0 or 255 are left out.
    #[serde(default, rename = "avoidBuggyIPs")]
    avoid_buggy: bool,
    pub(crate) service_allocation: Option<Allocation>,
}

/// Whose services may get the pool's addresses.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Allocation {
    /// The lowest comes first; 0 comes last.
    #[serde(default)]
    pub(crate) priority: u32,
    #[serde(default)]
    pub(crate) namespaces: Vec<String>,
    #[serde(default)]
    pub(crate) service_selectors: Vec<LabelSelector>,
}

/// Selects the pools that are announced on the local network.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct L2Advertisement {
    #[serde(default)]
    pub(crate) metadata: ObjectMeta,
    #[serde(default)]
    pub(crate) spec: AdvertisementSpec,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AdvertisementSpec {
    /// Without names and selectors: all.
    #[serde(default)]
    pub(crate) ip_address_pools: Vec<String>,
    #[serde(default)]
    pub(crate) ip_address_pool_selectors: Vec<LabelSelector>,
    /// A node is eligible if any selector matches.
    #[serde(default)]
    pub(crate) node_selectors: Vec<LabelSelector>,
}

macro_rules! resource {
    ($type:ty, $kind:literal, $plural:literal) => {
        impl kube::Resource for $type {
            type DynamicType = ();
            type Scope = NamespaceResourceScope;

            fn kind(_: &()) -> Cow<'_, str> {
                $kind.into()
            }

            fn group(_: &()) -> Cow<'_, str> {
                GROUP.into()
            }

            fn version(_: &()) -> Cow<'_, str> {
                "v1beta1".into()
            }

            fn plural(_: &()) -> Cow<'_, str> {
                $plural.into()
            }

            fn meta(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn meta_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    };
}

resource!(IpAddressPool, "IPAddressPool", "ipaddresspools");
resource!(L2Advertisement, "L2Advertisement", "l2advertisements");

// === impl PoolSpec ===

impl PoolSpec {
    /// The addresses of a family, in their order.
    // Differs from MetalLB: there is no BGP.
    pub(crate) fn addresses(&self, family: Family) -> impl Iterator<Item = IpAddr> {
        let ranges = self.ranges().filter(move |it| it.start().family() == family);
        let numbers = ranges.flat_map(|it| ip::number(*it.start())..=ip::number(*it.end()));
        numbers.map(move |it| family.address(it))
    }

    fn ranges(&self) -> impl Iterator<Item = RangeInclusive<IpAddr>> {
        self.addresses.iter().filter_map(|text| range(text))
    }

    pub(crate) fn allows(&self, address: IpAddr) -> bool {
        let is_buggy = matches!(address, IpAddr::V4(it) if matches!(it.octets()[3], 0 | 255));
        !(self.avoid_buggy && is_buggy) && self.ranges().any(|it| it.contains(&address))
    }
}

/// `192.0.2.0/24` or `192.0.2.1-192.0.2.9`, or the same in IPv6.
fn range(text: &str) -> Option<RangeInclusive<IpAddr>> {
    if let Some((first, last)) = text.split_once('-') {
        let (first, last): (IpAddr, IpAddr) =
            (first.trim().parse().ok()?, last.trim().parse().ok()?);
        return (first.family() == last.family()).then_some(first..=last);
    }
    ip::range(text.trim()).map(|it| it.network()..=it.broadcast())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        for (text, wanted) in [
            ("192.0.2.77/24", Some(("192.0.2.0", "192.0.2.255"))),
            ("192.0.2.7/32", Some(("192.0.2.7", "192.0.2.7"))),
            ("192.0.2.1 - 192.0.2.9", Some(("192.0.2.1", "192.0.2.9"))),
            ("fd00::/120", Some(("fd00::", "fd00::ff"))),
            ("192.0.2.1-fd00::1", None),
            ("192.0.2.1", None),
            ("192.0.2.1/33", None),
        ] {
            assert_eq!(range(text), wanted.map(|(a, b)| ip(a)..=ip(b)), "{text}");
        }
        let spec: PoolSpec = serde_json::from_value(
            serde_json::json!({"addresses": ["192.0.2.0/24"], "avoidBuggyIPs": true}),
        )
        .unwrap();
        let allows = |last: u8| spec.allows([192, 0, 2, last].into());
        assert!(allows(1) && !allows(0) && !allows(255));
    }
}
