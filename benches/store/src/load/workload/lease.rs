//! Lease grants and keep-alives. Each client renews one lease on its own stream, as a client
//! library with one session does.

use kijabi_common::clock::Instant;
use kijabi_proto::etcdserverpb as pb;
use prost::Message as _;
use rand::rngs::SmallRng;

use super::{Client, Load, Step};
use crate::load::guest::Leases;
use crate::load::wire::{Messages, Method};

/// Seconds a lease lives without being kept alive: longer than any run.
const TTL: i64 = 3_600;
const REVOKERS: usize = 256;

/// Grants.
pub(super) struct Grant(pub(super) Leases);

impl Load for Grant {
    fn client(&self, _number: usize) -> Option<Box<dyn Client>> {
        Some(Box::new(Granter(self.0.clone())))
    }
}

struct Granter(Leases);

impl Client for Granter {
    fn request(&mut self, _rng: &mut SmallRng, messages: &mut Messages<'_>) -> Option<Method> {
        messages.push(&pb::LeaseGrantRequest { ttl: TTL, id: 0 });
        Some(Method::LeaseGrant)
    }

    fn message(&mut self, bytes: &[u8], _now: Instant) -> anyhow::Result<Step> {
        let granted = pb::LeaseGrantResponse::decode(bytes)?;
        self.0.lock().push(granted.id);
        Ok(Step::More)
    }
}

/// Clients that revoke these leases.
pub(in crate::load) fn revokers(leases: &Leases) -> Vec<Box<dyn Client>> {
    (0..REVOKERS).map(|_| Box::new(Revoker(leases.clone())) as Box<dyn Client>).collect()
}

struct Revoker(Leases);

impl Client for Revoker {
    fn request(&mut self, _rng: &mut SmallRng, messages: &mut Messages<'_>) -> Option<Method> {
        messages.push(&pb::LeaseRevokeRequest { id: self.0.lock().pop()? });
        Some(Method::LeaseRevoke)
    }
}

/// Renewals.
pub(super) struct KeepAlive(pub(super) Leases);

impl Load for KeepAlive {
    fn client(&self, _number: usize) -> Option<Box<dyn Client>> {
        Some(Box::new(Renewer { id: 0, leases: self.0.clone() }))
    }
}

/// Its first operation is the grant.
struct Renewer {
    id: i64,
    leases: Leases,
}

impl Client for Renewer {
    fn request(&mut self, _rng: &mut SmallRng, messages: &mut Messages<'_>) -> Option<Method> {
        if self.id == 0 {
            messages.push(&pb::LeaseGrantRequest { ttl: TTL, id: 0 });
            return Some(Method::LeaseGrant);
        }
        messages.push(&pb::LeaseKeepAliveRequest { id: self.id });
        Some(Method::LeaseKeepAlive)
    }

    fn message(&mut self, bytes: &[u8], _now: Instant) -> anyhow::Result<Step> {
        if self.id == 0 {
            self.id = pb::LeaseGrantResponse::decode(bytes)?.id;
            self.leases.lock().push(self.id);
            return Ok(Step::More);
        }
        let renewed = pb::LeaseKeepAliveResponse::decode(bytes)?;
        anyhow::ensure!(renewed.ttl > 0, "the lease has expired");
        Ok(Step::Done)
    }
}
