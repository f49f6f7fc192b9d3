//! Descriptions of types and fields, for `kubectl explain`.
//!
//! They are Kubernetes' own, which `build.rs` takes from the schemas of the crate `k8s-openapi`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use flate2::bufread::DeflateDecoder;

/// Stands in for custom resources and lists, whose common fields have the same descriptions.
const ANY_OBJECT: &str = "io.k8s.api.core.v1.Pod";

/// By definition name and field; the type itself is under the empty field.
static DESCRIPTIONS: LazyLock<BTreeMap<&str, BTreeMap<&str, &str>>> = LazyLock::new(|| {
    let packed: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptions"));
    let text = std::io::read_to_string(DeflateDecoder::new(packed)).expect("the build wrote it");
    let mut words = text.leak().split('\0');
    let mut all: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    while let [Some(definition), Some(field), Some(text)] = [(); 3].map(|()| words.next()) {
        all.entry(definition).or_default().insert(field, text);
    }
    all
});

fn find(definition: &str, field: &str) -> Option<&'static str> {
    DESCRIPTIONS.get(definition)?.get(field).copied()
}

/// The description of a definition, such as `io.k8s.api.core.v1.Pod`.
pub(super) fn of_type(definition: &str) -> Option<&'static str> {
    find(definition, "")
}

/// The description of a field of a definition.
pub(super) fn of_field(definition: &str, field: &str) -> Option<&'static str> {
    let is_common = matches!(field, "apiVersion" | "kind" | "metadata");
    let stands_in = is_common && !DESCRIPTIONS.contains_key(definition);
    find(if stands_in { ANY_OBJECT } else { definition }, field)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::KINDS;

    #[test]
    fn every_kind_of_kubernetes_is_described() {
        for kind in KINDS.iter().filter(|kind| kind.group != "metrics.k8s.io") {
            assert!(of_type(kind.schema).is_some(), "{}", kind.schema);
        }
        assert!(of_field("io.k8s.api.core.v1.Container", "image").is_some());
        assert!(of_field("com.example.v1.Widget", "kind").is_some());
        assert!(of_field("com.example.v1.Widget", "spec").is_none());
    }
}
