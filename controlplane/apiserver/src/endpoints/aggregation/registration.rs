//! Registers local APIServices for the built-in groups and for CRDs. Every API server does this,
//! with identical results.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context as _;
use futures::{StreamExt as _, stream};
use kijabi_kinds::catalogue::Catalogue;
use serde_json::{Value, json};

use super::{Aggregation, GROUP, PATH, PLURAL, Published, authentication};
use crate::backend::cache::Selection;
use crate::backend::registry::Registry;
use crate::backend::storage::Revision;
use crate::base::limits::BOOTSTRAP_WRITES;
use crate::base::loopback::{Loopback, PROGRAM};
use crate::base::retry::BACKOFF;
use crate::controllers::seed::Seed;
use crate::endpoints::discovery::priority;

const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";
/// The resync period, which restores deleted objects.
const PERIOD: Duration = Duration::from_secs(30);

pub(super) struct Registration {
    aggregation: Aggregation,
    client: Loopback,
    published: Published,
}

impl Registration {
    pub(super) fn new(aggregation: &Aggregation, client: &Loopback, published: Published) -> Self {
        Self { aggregation: aggregation.clone(), client: client.clone(), published }
    }

    pub(super) async fn run(self) {
        let mut kinds = self.registry().served();
        let mut retries = BACKOFF.retries();
        loop {
            kinds.borrow_and_update();
            let pause = match self.once().await {
                Ok(()) => {
                    retries.reset();
                    PERIOD
                }
                Err(why) => {
                    tracing::debug!(why = why.to_string(), "the APIServices are not in place yet");
                    retries.failed()
                }
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                // The sender lives as long as the registry, which this holds.
                _ = kinds.changed() => {}
            }
        }
    }

    fn registry(&self) -> &Registry {
        &self.aggregation.0.registry
    }

    async fn once(&self) -> anyhow::Result<()> {
        let kind = Registry::kind(GROUP, "v1", PLURAL).context("APIServices are not served")?;
        let cache = self.registry().cache(kind)?;
        cache.wait_fresh(Revision(0)).await?;
        authentication::ensure(&self.client, &self.published).await?;
        let wanted = wanted(&self.registry().catalogue());
        let there = cache.snapshot(&Selection::default())?;
        let present: BTreeSet<&str> = there.entries.iter().map(|entry| entry.name()).collect();
        if present.is_empty()
            && let Some(seed) = Seed::new(PROGRAM, wanted.values().map(|one| (kind, one.clone())))
            && seed.write(self.registry().client()).await
        {
            return Ok(());
        }
        let missing = wanted.iter().filter(|(name, _)| !present.contains(name.as_str()));
        let writes: Vec<_> = missing.map(|(_, object)| self.client.ensure(PATH, object)).collect();
        let written: Vec<_> = stream::iter(writes).buffered(BOOTSTRAP_WRITES).collect().await;
        written.into_iter().collect::<Result<(), _>>()?;
        // Before the definitions are read it is not known which custom resources there are.
        if *self.registry().served().borrow() == 0 {
            return Ok(());
        }
        for entry in &there.entries {
            if entry.label(MANAGED) == Some("true") && !wanted.contains_key(entry.name()) {
                self.client.delete(&format!("{PATH}/{}", entry.name())).await?;
            }
        }
        Ok(())
    }
}

/// The desired APIServices, by name.
fn wanted(kinds: &Catalogue) -> BTreeMap<String, Value> {
    let mut all = BTreeMap::new();
    // The name for resource metrics stays free: metrics-server and prometheus-adapter create it.
    for kind in kinds.kinds().iter().filter(|kind| ![GROUP, "metrics.k8s.io"].contains(&kind.group))
    {
        let (group, version) = (kind.group, kind.version);
        let name = format!("{version}.{group}");
        let is_custom = kind.custom.is_some();
        let (of_group, of_version) = priority(kind);
        all.entry(name).or_insert_with_key(|name| {
            json!({
                "metadata": {
                    "name": name,
                    "labels": {MANAGED: if is_custom { "true" } else { "onstart" }},
                },
                "spec": {
                    "group": group,
                    "version": version,
                    "groupPriorityMinimum": of_group,
                    "versionPriority": of_version,
                },
            })
        });
    }
    all
}
