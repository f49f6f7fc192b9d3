//! Allocates Services' cluster IPs and node ports.
//!
//! They are allocated before the Service is stored and released after it is deleted, so a crash can
//! leak one but never assign it twice.

mod pool;
mod ranges;
mod repair;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use kijabi_common::ip::{self, Family, IpNet, OfFamily as _};
use kijabi_common::rng;
use kijabi_kinds::kinds::service::{needs_cluster_ip, needs_health_check_port, needs_node_ports};
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use crate::backend::storage::Client;
use crate::base::status::ApiError;
use crate::security::admission::{Allocator, Attributes, Operation, Reservation};
use pool::{Owner, Pool, PoolKind};

pub(crate) use ranges::Ranges;
pub(crate) use repair::Repair;

/// Random attempts before the pool is scanned for a free value.
const GUESSES: usize = 8;
/// Scans of the pool. Another server may win the value that a scan finds.
const ROUNDS: usize = 8;

/// The allocator of services.
#[derive(Clone, Debug)]
pub(crate) struct Services {
    addresses: Pool,
    ports: Pool,
    ranges: Arc<Ranges>,
    port_range: (u16, u16),
}

impl Services {
    /// An allocator of the given ranges in a store.
    pub(crate) fn new(client: Client, ranges: Arc<Ranges>, port_range: (u16, u16)) -> Self {
        let addresses = Pool::new(client.clone(), PoolKind::Address);
        Self { addresses, ports: Pool::new(client, PoolKind::Port), ranges, port_range }
    }

    async fn reserve_all(
        &self,
        attributes: &Attributes<'_>,
        service: &mut Value,
    ) -> Result<Reservation, ApiError> {
        let mut allocation = Allocation {
            services: self,
            owner: owner(attributes, service),
            dry_run: attributes.dry_run,
            taken: Reservation::none(),
            errors: Vec::new(),
        };
        let old = attributes.old.map_or(Value::Null, |old| old["spec"].clone());
        let outcome = allocation.take(service, &old).await;
        let Allocation { owner, taken, errors, .. } = allocation;
        let failed = match outcome {
            Err(error) => Some(error),
            Ok(()) if errors.is_empty() => None,
            Ok(()) => Some(ApiError::invalid("", "Service", &owner.name, &errors)),
        };
        match failed {
            Some(error) => {
                taken.abort().await;
                Err(error)
            }
            None => Ok(self.release_on_commit(
                taken,
                &old,
                &service["spec"],
                &owner,
                attributes.dry_run,
            )),
        }
    }

    /// On commit, releases what the old spec held and the new one does not.
    fn release_on_commit(
        &self,
        mut taken: Reservation,
        old: &Value,
        new: &Value,
        owner: &Owner,
        dry_run: bool,
    ) -> Reservation {
        if dry_run {
            return taken;
        }
        let kept = addresses_of(new);
        for address in addresses_of(old).difference(&kept) {
            let (pool, address, owner) = (self.addresses.clone(), address.clone(), owner.clone());
            taken.on_commit(Box::pin(async move { pool.release_of(&address, &owner).await }));
        }
        let kept = ports_of(new);
        for port in ports_of(old).difference(&kept) {
            let (pool, port, owner) = (self.ports.clone(), port.to_string(), owner.clone());
            taken.on_commit(Box::pin(async move { pool.release_of(&port, &owner).await }));
        }
        taken
    }

    fn port_offset(&self, port: i64) -> Option<u32> {
        let (first, last) = (i64::from(self.port_range.0), i64::from(self.port_range.1));
        (first..=last).contains(&port).then(|| (port - first) as u32)
    }

    fn port_at(&self, offset: u32) -> String {
        (u32::from(self.port_range.0) + offset).to_string()
    }

    fn port_count(&self) -> u32 {
        u32::from(self.port_range.1 - self.port_range.0) + 1
    }
}

/// The offsets that give an address: not that of the network, nor IPv4's broadcast address.
fn offsets_of(range: IpNet) -> std::ops::Range<u64> {
    let last = u64::try_from(ip::number(range.hostmask())).unwrap_or(u64::MAX);
    1..last.saturating_add(range.family().pick(0, 1))
}

/// The size of the static band, which dynamic allocation uses last.
fn static_addresses(range: IpNet) -> u64 {
    let size = ip::number(range.hostmask()).min(u32::MAX.into()) as u64 + 1;
    (size / 16).clamp(16, 256).min(size / 2)
}

impl Allocator for Services {
    fn reserve<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<Reservation, ApiError>> {
        if !attributes.is_object("", "services") || attributes.operation == Operation::Delete {
            return Box::pin(std::future::ready(Ok(Reservation::none())));
        }
        Box::pin(self.reserve_all(attributes, object))
    }

    fn release<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, ()> {
        if !attributes.kind.group.is_empty() || attributes.kind.plural != "services" {
            return Box::pin(std::future::ready(()));
        }
        Box::pin(async move {
            let owner = owner(attributes, object);
            for address in addresses_of(&object["spec"]) {
                self.addresses.release_of(&address, &owner).await;
            }
            for port in ports_of(&object["spec"]) {
                self.ports.release_of(&port.to_string(), &owner).await;
            }
        })
    }
}

/// The allocations of one Service write.
struct Allocation<'a> {
    services: &'a Services,
    owner: Owner,
    dry_run: bool,
    taken: Reservation,
    errors: Vec<FieldError>,
}

impl Allocation<'_> {
    async fn take(&mut self, service: &mut Value, old: &Value) -> Result<(), ApiError> {
        if needs_cluster_ip(&service["spec"]) {
            self.allocate_addresses(&mut service["spec"], old).await?;
        }
        if !self.errors.is_empty() {
            return Ok(());
        }
        // A LoadBalancer with `allocateLoadBalancerNodePorts: false` may still request ports.
        let spec = &service["spec"];
        if needs_node_ports(spec) || spec["type"] == "LoadBalancer" {
            self.allocate_ports(&mut service["spec"], old).await?;
        }
        if self.errors.is_empty() && needs_health_check_port(&service["spec"]) {
            self.allocate_health_check_port(&mut service["spec"], old).await?;
        }
        Ok(())
    }

    /// One for each of the service's families.
    async fn allocate_addresses(&mut self, spec: &mut Value, old: &Value) -> Result<(), ApiError> {
        if spec["clusterIP"] == "None" {
            return Ok(());
        }
        let texts = |list: &Value| -> Vec<String> {
            let all = list.as_array().into_iter().flatten();
            all.filter_map(|it| Some(it.as_str()?.to_owned())).collect()
        };
        let (families, mut all) = (texts(&spec["ipFamilies"]), texts(&spec["clusterIPs"]));
        if all.is_empty() {
            all.extend(spec["clusterIP"].as_str().map(str::to_owned));
        }
        all.resize(families.len().max(all.len()).max(1), String::new());
        let (held, shown) = (addresses_of(old), json!(all));
        for (at, address) in all.iter_mut().enumerate() {
            if address.is_empty() {
                let family = families.get(at).and_then(|it| Family::named(it)).unwrap_or_default();
                let full = || ApiError::internal("failed to allocate a serviceIP: range is full");
                *address = self.next_address(family).await?.ok_or_else(full)?;
            } else if !held.contains(&canonical(address))
                && let Some(why) = self.try_allocate_address(address).await?
            {
                let detail = format!("failed to allocate IP {address}: {why}");
                self.errors.push(FieldError::invalid("spec.clusterIPs", &shown, &detail));
                return Ok(());
            }
        }
        spec["clusterIP"] = all[0].as_str().into();
        spec["clusterIPs"] = all.into();
        Ok(())
    }

    /// Allocates a requested address. Returns the reason if that is not possible.
    async fn try_allocate_address(&mut self, requested: &str) -> Result<Option<String>, ApiError> {
        const ELSEWHERE: &str = "the provided network does not match the current range";
        let Ok(address) = requested.parse::<IpAddr>() else { return Ok(Some(ELSEWHERE.into())) };
        let mut ranges = self.services.ranges.all(address.family()).into_iter();
        let Some(range) = ranges.find(|it| it.contains(&address)) else {
            return Ok(Some(ELSEWHERE.into()));
        };
        if address == range.network() || address.is_ipv4() && address == range.broadcast() {
            return Ok(Some(format!(
                "the provided IP ({address}) is not in the valid range. The range of valid IPs is {range}"
            )));
        }
        let taken = self.claim(PoolKind::Address, &address.to_string()).await?;
        Ok((!taken).then(|| "provided IP is already allocated".into()))
    }

    async fn next_address(&mut self, family: Family) -> Result<Option<String>, ApiError> {
        for range in self.services.ranges.all(family) {
            let (all, reserved) = (offsets_of(range), static_addresses(range));
            let name = move |offset: u64| {
                ip::nth(range, offset.into()).map(|it| it.to_string()).unwrap_or_default()
            };
            for offsets in [reserved..all.end, all.start..reserved] {
                if let Some(found) = self.next(PoolKind::Address, offsets, name).await? {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }

    async fn allocate_ports(&mut self, spec: &mut Value, old: &Value) -> Result<(), ApiError> {
        let held = ports_of(old);
        let may_allocate = needs_node_ports(spec);
        let count = spec["ports"].as_array().map_or(0, Vec::len);
        let mut own: BTreeSet<(i64, String)> = BTreeSet::new();
        // In a new service, a port has the same node port for all protocols.
        let mut by_port: BTreeMap<Option<i64>, i64> = (spec["ports"].as_array().into_iter())
            .flat_map(|all| all.iter().rev())
            .filter_map(|it| Some((it["port"].as_i64(), it["nodePort"].as_i64()?)))
            .filter(|(_, node_port)| *node_port != 0)
            .collect();
        for at in 0..count {
            let port = &mut spec["ports"][at];
            let (number, mut requested) =
                (port["port"].as_i64(), port["nodePort"].as_i64().unwrap_or(0));
            if let Some(same) =
                by_port.get(&number).filter(|_| requested == 0 && may_allocate && old.is_null())
            {
                requested = *same;
                port["nodePort"] = requested.into();
            }
            let protocol = port["protocol"].as_str().unwrap_or("TCP").to_owned();
            if requested == 0 {
                if may_allocate {
                    let allocated = self.next_port().await?;
                    own.insert((allocated, protocol));
                    by_port.insert(number, allocated);
                    spec["ports"][at]["nodePort"] = allocated.into();
                }
                continue;
            }
            // The same number for TCP and UDP of one service is one claim.
            let shared = own.iter().any(|(one, _)| *one == requested)
                && !own.contains(&(requested, protocol.clone()));
            if !shared && !held.contains(&requested) {
                let field = format!("spec.ports[{at}].nodePort");
                self.allocate_port(requested, field).await?;
            }
            own.insert((requested, protocol));
        }
        Ok(())
    }

    async fn allocate_health_check_port(
        &mut self,
        spec: &mut Value,
        old: &Value,
    ) -> Result<(), ApiError> {
        let requested = spec["healthCheckNodePort"].as_i64().unwrap_or(0);
        if requested == 0 {
            spec["healthCheckNodePort"] = self.next_port().await?.into();
        } else if old["healthCheckNodePort"].as_i64() != Some(requested) {
            self.allocate_port(requested, "spec.healthCheckNodePort".into()).await?;
        }
        Ok(())
    }

    async fn allocate_port(&mut self, requested: i64, field: String) -> Result<(), ApiError> {
        let (first, last) = self.services.port_range;
        if self.services.port_offset(requested).is_none() {
            let detail = format!(
                "provided port is not in the valid range. The range of valid ports is {first}-{last}"
            );
            self.errors.push(FieldError::invalid(field, &requested.into(), &detail));
        } else if !self.claim(PoolKind::Port, &requested.to_string()).await? {
            let detail = "provided port is already allocated";
            self.errors.push(FieldError::invalid(field, &requested.into(), detail));
        }
        Ok(())
    }

    async fn next_port(&mut self) -> Result<i64, ApiError> {
        let services = self.services;
        let name = |offset: u64| services.port_at(offset as u32);
        let found = self.next(PoolKind::Port, 0..services.port_count().into(), name).await?;
        let port = found.and_then(|port| port.parse().ok());
        port.ok_or_else(|| ApiError::internal("failed to allocate a nodePort: range is full"))
    }

    /// Allocates any free value with an offset in `offsets`.
    async fn next(
        &mut self,
        kind: PoolKind,
        offsets: std::ops::Range<u64>,
        name: impl Fn(u64) -> String,
    ) -> Result<Option<String>, ApiError> {
        let count = offsets.end.saturating_sub(offsets.start);
        if count == 0 {
            return Ok(None);
        }
        let any = || offsets.start + rng::below(count);
        for _ in 0..GUESSES {
            let guess = name(any());
            if self.claim(kind, &guess).await? {
                return Ok(Some(guess));
            }
        }
        for _ in 0..ROUNDS {
            let claims = self.pool(kind).claims().await?;
            let used: BTreeSet<String> = claims.into_iter().map(|claim| claim.name).collect();
            let start = any();
            let mut candidates = (start..offsets.end).chain(offsets.start..start).map(&name);
            let Some(free) = candidates.find(|one| !used.contains(one)) else { return Ok(None) };
            if self.claim(kind, &free).await? {
                return Ok(Some(free));
            }
        }
        Ok(None)
    }

    /// Allocates one value, to be released if the Service is not stored.
    async fn claim(&mut self, kind: PoolKind, name: &str) -> Result<bool, ApiError> {
        let pool = self.pool(kind).clone();
        if self.dry_run {
            return Ok(!pool.is_taken(name).await?);
        }
        let Some(revision) = pool.claim(name, &self.owner).await? else { return Ok(false) };
        let name = name.to_owned();
        self.taken.on_abort(Box::pin(async move { pool.release(&name, revision).await }));
        Ok(true)
    }

    fn pool(&self, kind: PoolKind) -> &Pool {
        match kind {
            PoolKind::Address => &self.services.addresses,
            PoolKind::Port => &self.services.ports,
        }
    }
}

fn owner(attributes: &Attributes<'_>, service: &Value) -> Owner {
    let name = match attributes.name {
        "" => service["metadata"]["name"].as_str().unwrap_or_default(),
        name => name,
    };
    Owner { namespace: attributes.namespace.to_owned(), name: name.to_owned() }
}

/// The addresses a service holds.
fn addresses_of(spec: &Value) -> BTreeSet<String> {
    let first = spec["clusterIP"].as_str().into_iter();
    let all = spec["clusterIPs"].as_array().into_iter().flatten().filter_map(Value::as_str);
    first.chain(all).filter(|ip| !ip.is_empty() && *ip != "None").map(canonical).collect()
}

/// An IPv6 address has many spellings, and one claim.
fn canonical(address: &str) -> String {
    address.parse::<IpAddr>().map_or_else(|_| address.to_owned(), |it| it.to_string())
}

/// The node ports a service holds.
fn ports_of(spec: &Value) -> BTreeSet<i64> {
    let ports = spec["ports"].as_array().into_iter().flatten().map(|port| &port["nodePort"]);
    let all = ports.chain(std::iter::once(&spec["healthCheckNodePort"]));
    all.filter_map(Value::as_i64).filter(|port| *port != 0).collect()
}
