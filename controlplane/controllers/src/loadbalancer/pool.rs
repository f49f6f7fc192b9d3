//! `IPAddressPool` and `L2Advertisement`, as MetalLB has them.
//!
//! Owns: reading them. Fields that mean nothing here are ignored.

use std::borrow::Cow;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use ipnet::Ipv4Net;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use serde::Deserialize;

const GROUP: &str = "metallb.io";
/// Once this is there, pools are.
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
    /// Whether services may get them that do not ask for this pool.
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

/// Which pools' addresses nodes answer for on the local network.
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
    /// Which nodes may answer: any that one of them selects.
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
    /// The ranges, IPv4 only.
    // Differs from MetalLB: load balancers have IPv4 addresses only, and there is no BGP.
    pub(crate) fn ranges(&self) -> Vec<RangeInclusive<u32>> {
        self.addresses.iter().filter_map(|text| range(text)).collect()
    }

    pub(crate) fn allows(&self, address: Ipv4Addr) -> bool {
        let is_buggy = matches!(address.octets()[3], 0 | 255);
        let number = u32::from(address);
        !(self.avoid_buggy && is_buggy) && self.ranges().iter().any(|it| it.contains(&number))
    }
}

/// `192.0.2.0/24` or `192.0.2.1-192.0.2.9`.
fn range(text: &str) -> Option<RangeInclusive<u32>> {
    let address = |text: &str| text.trim().parse::<Ipv4Addr>().ok().map(u32::from);
    if let Some((first, last)) = text.split_once('-') {
        return Some(address(first)?..=address(last)?);
    }
    let range: Ipv4Net = text.trim().parse().ok()?;
    Some(u32::from(range.network())..=u32::from(range.broadcast()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read() {
        let ip = |text: &str| u32::from(text.parse::<Ipv4Addr>().unwrap());
        for (text, wanted) in [
            ("192.0.2.77/24", Some(("192.0.2.0", "192.0.2.255"))),
            ("192.0.2.7/32", Some(("192.0.2.7", "192.0.2.7"))),
            ("192.0.2.1 - 192.0.2.9", Some(("192.0.2.1", "192.0.2.9"))),
            ("fd00::/64", None),
            ("192.0.2.1", None),
            ("192.0.2.1/33", None),
        ] {
            assert_eq!(range(text), wanted.map(|(a, b)| ip(a)..=ip(b)), "{text}");
        }
        let spec: PoolSpec = serde_json::from_value(
            serde_json::json!({"addresses": ["192.0.2.0/24"], "avoidBuggyIPs": true}),
        )
        .unwrap();
        let allows = |last: u8| spec.allows(Ipv4Addr::new(192, 0, 2, last));
        assert!(allows(1) && !allows(0) && !allows(255));
    }
}
