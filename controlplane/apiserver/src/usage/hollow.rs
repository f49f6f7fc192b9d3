//! What pods of simulated nodes would use.
//!
//! Owns: those figures. Nothing runs there that could be measured, so they follow from what the pods ask
//! for, or from what an annotation says, with which a test lets the load rise and fall. PURE.

use kijabi_meta::quantity::Quantity;
use serde_json::Value;

/// Says how much CPU each container of a simulated pod uses.
const CPU: &str = "hollow.kijabi.io/cpu";
/// Bytes that a container without a request uses.
const MEMORY_BYTES: u64 = 16 << 20;
/// Billionths of a CPU that a container without a request uses.
const NANO_CORES: u64 = 1_000_000;

/// Whether a node is a simulated one.
pub(super) fn is_hollow(node: &Value) -> bool {
    let runtime = node["status"]["nodeInfo"]["containerRuntimeVersion"].as_str();
    runtime.is_some_and(|runtime| runtime.starts_with("hollow://"))
}

/// Billionths of a CPU and bytes of memory that a container uses: half of what it asks for.
pub(super) fn container(pod: &Value, container: &Value) -> (u64, u64) {
    let amount = |text: &Value| Quantity::parse(text.as_str()?).ok();
    let requests = &container["resources"]["requests"];
    let said = amount(&pod["metadata"]["annotations"][CPU]).map(|it| it.milli().unsigned_abs());
    let half_cpu = amount(&requests["cpu"]).map(|it| it.milli().unsigned_abs() * 500_000);
    let cpu = said.map(|milli| milli * 1_000_000).or(half_cpu).unwrap_or(NANO_CORES);
    let memory = amount(&requests["memory"]).map(|it| it.units().unsigned_abs() / 2);
    (cpu, memory.unwrap_or(MEMORY_BYTES))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_simulated_container_uses_half_of_its_requests_or_what_it_is_told_to() {
        let one = json!({"resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}});
        assert_eq!(container(&json!({}), &one), (50_000_000, 32 << 20));
        let busy = json!({"metadata": {"annotations": {CPU: "2"}}});
        assert_eq!(container(&busy, &json!({})), (2_000_000_000, MEMORY_BYTES));
    }
}
