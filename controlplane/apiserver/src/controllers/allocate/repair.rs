//! The repair loop: releases leaked allocations and restores missing ones.
//!
//! A claim precedes its Service, so it counts as leaked only when seen so twice. Services are
//! listed consistently, because a stale cache would free an address that is in use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::tasks::Shutdown;

use super::pool::{Claim, Owner, Pool};
use super::{Services, addresses_of, ports_of};
use crate::backend::objects::Objects;
use crate::backend::storage::Revision;
use crate::base::offload;
use crate::base::status::ApiError;

/// Longer than any request may take.
const PERIOD: Duration = Duration::from_secs(75);

/// The repair loop, with the suspected leaks of its last pass.
pub(crate) struct Repair {
    services: Services,
    objects: Arc<dyn Objects>,
    orphans: BTreeMap<String, Revision>,
}

impl Repair {
    /// Repairs the pools of `services` against the Services in `objects`.
    pub(crate) fn new(services: Services, objects: Arc<dyn Objects>) -> Self {
        Self { services, objects, orphans: BTreeMap::new() }
    }

    /// Repairs periodically until `shutdown`.
    pub(crate) async fn run(mut self, shutdown: Shutdown) {
        loop {
            if let Err(error) = offload::scope(Box::pin(self.once())).await {
                tracing::warn!(%error, "cannot repair Service address and port allocations");
            }
            tokio::select! {
                () = tokio::time::sleep(PERIOD) => {}
                () = shutdown.wait() => return,
            }
        }
    }

    /// One pass.
    pub(super) async fn once(&mut self) -> Result<(), ApiError> {
        // The claims are read first: a service that is stored after that had its claim before, and
        // claiming what is claimed does nothing.
        let addresses = self.services.addresses.claims().await?;
        let ports = self.services.ports.claims().await?;
        let mut held_addresses = BTreeMap::new();
        let mut held_ports = BTreeMap::new();
        for service in self.objects.list_live("", "services").await? {
            let text =
                |field: &str| service["metadata"][field].as_str().unwrap_or_default().to_owned();
            let owner = Owner { namespace: text("namespace"), name: text("name") };
            for address in addresses_of(&service["spec"]) {
                held_addresses.insert(address, owner.clone());
            }
            for port in ports_of(&service["spec"]) {
                held_ports.insert(port.to_string(), owner.clone());
            }
        }
        let mut seen = BTreeMap::new();
        for (pool, claims, held) in [
            (&self.services.addresses, addresses, held_addresses),
            (&self.services.ports, ports, held_ports),
        ] {
            restore(pool, &claims, &held).await?;
            let readable = claims.iter().filter(|claim| claim.owner.is_some());
            for orphan in readable.filter(|claim| !held.contains_key(&claim.name)) {
                if self.orphans.get(&orphan.name) == Some(&orphan.revision) {
                    tracing::warn!(name = orphan.name, owner = ?orphan.owner, "releasing a leaked Service allocation");
                    pool.release(&orphan.name, orphan.revision).await;
                } else {
                    seen.insert(orphan.name.clone(), orphan.revision);
                }
            }
        }
        self.orphans = seen;
        Ok(())
    }
}

/// Claims what services hold without a claim.
async fn restore(
    pool: &Pool,
    claims: &[Claim],
    held: &BTreeMap<String, Owner>,
) -> Result<(), ApiError> {
    let claimed: BTreeSet<&str> = claims.iter().map(|claim| claim.name.as_str()).collect();
    for (name, owner) in held {
        if !claimed.contains(name.as_str()) && pool.claim(name, owner).await?.is_some() {
            tracing::warn!(name, ?owner, "repairing a missing Service allocation");
        }
    }
    Ok(())
}
