//! Renews this API server's identity Lease in `kube-system`, and deletes expired ones.
//!
//! Clocks differ between machines, so expiry is measured from when this server last saw a Lease
//! change, not by its timestamps.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::base::loopback::{Loopback, Refused};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
const IDENTITY: &str = "apiserver.kubernetes.io/identity";
/// A server that did not renew for so long is gone.
const GONE_AFTER: Duration = Duration::from_secs(40);
const LEASE_SECONDS: u64 = 40;

#[derive(Debug)]
pub(super) struct IdentityLeases {
    name: String,
    address: IpAddr,
    hostname: String,
    /// Each Lease's last resourceVersion, and when that was first seen.
    seen: BTreeMap<String, (String, Instant)>,
}

impl IdentityLeases {
    pub(super) fn new(hostname: &str, address: IpAddr, port: u16) -> Self {
        let digest = Sha256::digest(format!("{hostname}/{address}/{port}"));
        let hex = base16ct::lower::encode_string(&digest[..13]);
        Self {
            name: format!("apiserver-{hex}"),
            address,
            hostname: hostname.to_owned(),
            seen: BTreeMap::new(),
        }
    }

    /// Renews our own lease and drops those of servers that are gone.
    pub(super) async fn renew(&mut self, client: &Loopback) -> Result<(), Refused> {
        self.renew_own(client).await?;
        let now = clock::now();
        let list = client.get(LEASES).await?.unwrap_or_default();
        let mut present = BTreeSet::new();
        for lease in list["items"].as_array().into_iter().flatten() {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            let meta = &lease["metadata"];
            if meta["labels"][IDENTITY] != "kube-apiserver" {
                continue;
            }
            let (name, version) = (text(&meta["name"]), text(&meta["resourceVersion"]));
            present.insert(name.clone());
            let (last, since) =
                self.seen.entry(name.clone()).or_insert_with(|| (version.clone(), now));
            if *last != version {
                (*last, *since) = (version, now);
            }
            if now.duration_since(*since) > GONE_AFTER && name != self.name {
                client.delete(&format!("{LEASES}/{name}")).await?;
            }
        }
        self.seen.retain(|name, _| present.contains(name));
        Ok(())
    }

    async fn renew_own(&self, client: &Loopback) -> Result<(), Refused> {
        let millis = i64::try_from(clock::wall_ms()).unwrap_or_default();
        let now = jiff::Timestamp::from_millisecond(millis).unwrap_or(jiff::Timestamp::UNIX_EPOCH);
        let renewed = now.strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string();
        let path = format!("{LEASES}/{}", self.name);
        if let Some(mut lease) = client.get(&path).await? {
            lease["spec"]["renewTime"] = renewed.into();
            return client.update(&path, &lease).await.map(|_| ());
        }
        let lease = json!({
            "metadata": {
                "name": self.name,
                "namespace": "kube-system",
                "labels": {IDENTITY: "kube-apiserver", "kubernetes.io/hostname": self.hostname},
            },
            "spec": {
                "holderIdentity": format!("{}_{}", self.name, self.address),
                "leaseDurationSeconds": LEASE_SECONDS,
                "renewTime": renewed,
            },
        });
        client.ensure(LEASES, &lease).await
    }
}
