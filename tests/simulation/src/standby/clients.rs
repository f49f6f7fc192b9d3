//! Clients of both sides of a move, and the rules that their answers must keep.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use kijabi_faults::client::{self, Client};
use kijabi_proto::etcdserverpb as pb;
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::verdict::fail;

const CALL_LIMIT: Duration = Duration::from_secs(8);
const LEASE: pb::LeaseGrantRequest = pb::LeaseGrantRequest { id: 7, ttl: 900 };

/// What the clients have been told.
#[derive(Default)]
pub(super) struct Ledger {
    /// The key of each acknowledged revision.
    pub(super) written: RefCell<BTreeMap<i64, String>>,
    sent: Cell<u64>,
    /// Whether the standby has answered as a primary.
    has_taken_over: Cell<bool>,
}

pub(super) async fn in_time<T>(attempt: impl Future<Output = Option<T>>) -> Option<T> {
    tokio::time::timeout(CALL_LIMIT, attempt).await.ok()?
}

impl Ledger {
    /// Calls random members of one side for ever.
    pub(super) async fn call(&self, endpoints: &[String], is_source: bool, mut random: StdRng) {
        loop {
            tokio::time::sleep(Duration::from_millis(random.random_range(0..600))).await;
            let (endpoint, kind) =
                (&endpoints[random.random_range(0..endpoints.len())], random.random_range(0..24));
            in_time(async {
                self.call_once(&client::connect(endpoint).await?, is_source, kind).await
            })
            .await;
        }
    }

    /// A call that only a primary serves. The kind 0 is a put.
    pub(super) async fn call_once(
        &self,
        client: &Client,
        is_source: bool,
        kind: u32,
    ) -> Option<()> {
        let had_taken_over = self.has_taken_over.get();
        let known = self.written.borrow().last_key_value().map_or(1, |(revision, _)| *revision);
        match kind {
            0..14 => self.put(client).await?,
            14..19 => {
                let any = pb::RangeRequest { key: "lock".into(), ..Default::default() };
                let revision = client.kv().range(any).await.ok()?.into_inner().header?.revision;
                if revision < known {
                    fail("STANDBY-3", &format!("a read is at revision {revision}, after {known}"));
                }
            }
            19..22 if client.keep_alive(LEASE.id).await.ok()?.ttl != LEASE.ttl => {
                fail("STANDBY-4", "the lease is gone, or has another TTL");
            }
            19..22 => {}
            _ => {
                _ = client
                    .kv()
                    .compact(pb::CompactionRequest { revision: known, physical: false })
                    .await
                    .ok()?
            }
        }
        if is_source && had_taken_over {
            fail(
                "STANDBY-1",
                &format!("the source serves a call of kind {kind} after its standby has"),
            );
        }
        self.has_taken_over.set(self.has_taken_over.get() || !is_source);
        Some(())
    }

    async fn put(&self, client: &Client) -> Option<()> {
        let key = format!("key/{}", self.sent.replace(self.sent.get() + 1));
        let put = pb::PutRequest { key: key.clone().into(), ..Default::default() };
        let revision = client.kv().put(put).await.ok()?.into_inner().header?.revision;
        if let Some(other) = self.written.borrow_mut().insert(revision, key.clone()) {
            fail("STANDBY-1", &format!("{key} and {other} both have revision {revision}"));
        }
        Some(())
    }

    /// Takes a lock, which must be held until the end. It may be repeated.
    pub(super) async fn lock(client: &Client) -> Option<()> {
        let _ = client.lease().lease_grant(LEASE).await;
        let put = pb::PutRequest { key: "lock".into(), lease: LEASE.id, ..Default::default() };
        client.kv().put(put).await.ok().map(drop)
    }

    /// Checks that a primary has every acknowledged write, and the lock.
    pub(super) async fn check(&self, client: &Client) -> Option<()> {
        let all = pb::RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
        let keys = client.kv().range(all).await.ok()?.into_inner().kvs;
        for (revision, key) in self.written.borrow().iter() {
            if !keys.iter().any(|it| it.key == key && it.mod_revision == *revision) {
                fail("STANDBY-2", &format!("{key} of revision {revision} is lost"));
            }
        }
        if !keys.iter().any(|it| it.lease == LEASE.id)
            || client.keep_alive(LEASE.id).await.ok()?.ttl != LEASE.ttl
        {
            fail("STANDBY-4", "the lock is lost");
        }
        Some(())
    }
}
