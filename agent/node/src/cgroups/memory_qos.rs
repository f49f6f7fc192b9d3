//! Memory QoS (KEP-2570): throttling below a container's limit, and protection of its request. Both are
//! off unless the node's settings ask for them, and need cgroup v2.

use serde::{Deserialize, Serialize};

/// The two fields of a `KubeletConfiguration`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct MemoryQos {
    #[serde(rename = "memoryThrottlingFactor")]
    factor: Option<f64>,
    #[serde(rename = "memoryReservationPolicy")]
    policy: Policy,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
enum Policy {
    #[default]
    #[serde(alias = "")]
    None,
    TieredReservation,
}

/// Bytes of a cgroup that the kernel never reclaims, and those that it reclaims last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Protection {
    pub(crate) min: i64,
    pub(crate) low: i64,
}

impl Protection {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self { min: self.min.saturating_add(other.min), low: self.low.saturating_add(other.low) }
    }

    pub(super) fn files(self) -> [(String, String); 2] {
        [("memory.min".into(), self.min.to_string()), ("memory.low".into(), self.low.to_string())]
    }
}

impl MemoryQos {
    pub(crate) fn check(self) -> Result<(), String> {
        let is_valid = self.factor.is_none_or(|it| it > 0.0 && it <= 1.0);
        is_valid
            .then_some(())
            .ok_or_else(|| "memoryThrottlingFactor must be above 0 and at most 1".into())
    }

    /// For a pod of this QoS class, or one of its containers.
    pub(crate) fn protection(self, class: &str, request: i64) -> Protection {
        match (self.policy, class) {
            (Policy::None, _) => Protection::default(),
            (_, "Guaranteed") => Protection { min: request, low: 0 },
            _ => Protection { min: 0, low: request },
        }
    }

    /// The usage from which a cgroup is throttled.
    pub(crate) fn high(self, request: i64, limit: i64) -> Option<i64> {
        let page = rustix::param::page_size() as i64;
        let high = (request as f64 + self.factor? * (limit as f64 - request as f64)) as i64;
        Some(high / page * page).filter(|it| *it > request)
    }

    /// A container's interface files. Without a limit it is not throttled by itself.
    pub(crate) fn files(
        self,
        class: &str,
        request: i64,
        limit: Option<i64>,
    ) -> Vec<(String, String)> {
        let mut files = Vec::new();
        if self.policy != Policy::None {
            files.extend(self.protection(class, request).files());
        }
        if self.factor.is_some() {
            files.push(high_file(limit.and_then(|limit| self.high(request, limit))));
        }
        files
    }
}

pub(super) fn high_file(bytes: Option<i64>) -> (String, String) {
    ("memory.high".into(), bytes.map_or_else(|| "max".into(), |it| it.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_qos_class_sets_memory_protection_and_throttling() {
        let qos = MemoryQos { factor: Some(0.5), policy: Policy::TieredReservation };
        let values = |class, limit| {
            qos.files(class, 1 << 20, Some(limit)).into_iter().map(|it| it.1).collect::<Vec<_>>()
        };
        assert_eq!(values("Guaranteed", 1 << 20), ["1048576", "0", "max"]);
        assert_eq!(values("Burstable", (3 << 20) + 100), ["0", "1048576", "2097152"]);
        assert!(MemoryQos::default().files("Burstable", 1, Some(1 << 30)).is_empty());
        assert!(MemoryQos { factor: Some(0.0), ..qos }.check().is_err());
    }
}
