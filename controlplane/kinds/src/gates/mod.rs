//! The table of feature gates, `gates.txt`: what is on at which API level.

mod fields;

use std::sync::LazyLock;

use kijabi_model::version::Level;

use crate::kind::Kind;
pub use fields::{drop_fields, level_needed};

/// A row of the table.
#[derive(Debug)]
pub struct Gate {
    /// Kubernetes' name.
    pub name: &'static str,
    /// The first word of its heading.
    pub status: &'static str,
    /// The rest of the heading.
    pub why: &'static str,
    /// The level from which the feature is on here, if any.
    pub since: Option<Level>,
    items: Vec<&'static str>,
}

static GATES: LazyLock<Vec<Gate>> = LazyLock::new(|| {
    let (mut all, mut heading) = (Vec::<Gate>::new(), "");
    for line in include_str!("../../gates.txt").lines() {
        if let Some(item) = line.strip_prefix("    ") {
            all.last_mut().expect("a gate comes before its fields").items.push(item);
        } else if let Some((name, _)) = line.strip_prefix("  ").and_then(|it| it.split_once(' ')) {
            let (status, why) = heading.split_once(": ").expect("a heading comes before its gates");
            let since =
                matches!(status, "on" | "added").then_some(Level::OLDEST).or(Level::parse(status));
            all.push(Gate { name, status, why, since, items: Vec::new() });
        } else {
            heading = line;
        }
    }
    all
});

/// The gate of that name.
pub fn named(name: &str) -> Option<&'static Gate> {
    GATES.iter().find(|gate| gate.name == name && name != "-")
}

/// Whether a gate, which the table must have, is on at a level.
pub fn is_on(name: &str, level: Level) -> bool {
    named(name).expect("the table has the gate").is_on(level)
}

impl Gate {
    /// Whether the feature is on at a level.
    pub fn is_on(&self, level: Level) -> bool {
        self.since.is_some_and(|since| since <= level)
    }
}

/// Whether `core/v1.Pod` means `io.k8s.api.core.v1.Pod`.
fn means(item: &str, definition: &str) -> bool {
    item.rsplit(['.', '/']).zip(definition.rsplit('.')).all(|(a, b)| a == b)
}

impl Kind {
    /// Whether the kind exists at a level.
    pub fn exists_at(&self, level: Level) -> bool {
        GATES.iter().all(|gate| {
            gate.is_on(level)
                || !gate
                    .items
                    .iter()
                    .any(|item| item.ends_with(self.kind) && means(item, self.schema))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::KINDS;

    #[test]
    fn new_kinds_wait_for_their_level() {
        assert!(KINDS.iter().all(|kind| kind.exists_at(Level::CURRENT)));
        let new = KINDS
            .iter()
            .filter(|kind| kind.exists_at(Level::new(37)) && !kind.exists_at(Level::new(36)));
        let new: Vec<_> = new.map(|kind| kind.kind).collect();
        assert_eq!(
            new,
            [
                "ClusterTrustBundle",
                "PodCertificateRequest",
                "DeviceTaintRule",
                "StorageVersionMigration",
                "NodeMetrics",
                "PodMetrics"
            ]
        );
    }

    #[test]
    fn the_table_names_served_kinds_and_known_fields() {
        for (gate, item) in
            GATES.iter().flat_map(|gate| gate.items.iter().map(move |it| (gate, it)))
        {
            let (holder, field) = item.rsplit_once('.').unwrap();
            let is_field = kijabi_model::schema::types()
                .iter()
                .any(|it| means(holder, it.name) && it.own.iter().any(|own| own.name == field));
            assert!(
                is_field || KINDS.iter().any(|kind| means(item, kind.schema)),
                "{}: {item}",
                gate.name
            );
        }
    }
}
