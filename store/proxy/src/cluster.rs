//! Who the members are: for clients, and for the proxy itself.
//!
//! Owns: the list that clients get, in which proxies stand for members; the registration of this
//! proxy; the look at the real members (`--endpoints-auto-sync-interval`). Must not know: how they
//! are reached. A newcomer's trap: what proxies register is a key like any other, in the namespace,
//! in the form of etcd's endpoint manager, so that proxies of etcd and of Kijabi find each other.

use std::time::Duration;

use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::cluster_client::ClusterClient;
use kijabi_proto::etcdserverpb::kv_client::KvClient;
use kijabi_proto::etcdserverpb::lease_client::LeaseClient;
use serde::{Deserialize, Serialize};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::kv::KvService;
use crate::namespace::{Namespace, end_of_prefix};
use crate::upstream::Upstream;

/// Pause between two attempts to register.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How this proxy is known.
#[derive(Clone, Debug)]
pub(crate) struct Advertised {
    /// Its address for clients.
    pub(crate) address: String,
    /// Where proxies register; nothing = they do not.
    pub(crate) prefix: String,
    /// Seconds after which one that is gone is forgotten.
    pub(crate) ttl: i64,
}

/// What stands in the store for a proxy.
#[derive(Debug, Deserialize, Serialize)]
struct Registered {
    #[serde(rename = "Op", default)]
    operation: u8,
    #[serde(rename = "Addr", default)]
    address: String,
    /// A [`Name`] as a text.
    #[serde(rename = "Metadata", default)]
    metadata: serde_json::Value,
}

#[derive(Debug, Default, Deserialize, Serialize)]
struct Name {
    name: String,
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

// === impl Registered ===

impl Registered {
    fn own(address: &str) -> Self {
        let name = serde_json::json!({ "name": host_name() }).to_string();
        Self { operation: 0, address: address.to_owned(), metadata: name.into() }
    }

    fn member(self) -> pb::Member {
        let name = self.metadata.as_str().and_then(|text| serde_json::from_str(text).ok());
        let Name { name } = name.unwrap_or_default();
        pb::Member { name, client_ur_ls: vec![self.address], ..Default::default() }
    }
}

/// The list that clients get: the proxies, or this one if none are registered.
pub(crate) async fn member_list(
    kv: KvService,
    space: Namespace,
    advertised: Advertised,
    request: Request<pb::MemberListRequest>,
) -> Result<Response<pb::MemberListResponse>, Status> {
    let mut members = Vec::new();
    if !advertised.prefix.is_empty() {
        let found = registered(&kv, &space, &advertised.prefix, request.metadata()).await;
        members = found.unwrap_or_else(|status| {
            tracing::warn!(%status, "cannot list the other proxies");
            Vec::new()
        });
    }
    if members.is_empty() {
        members.push(Registered::own(&advertised.address).member());
    }
    Ok(Response::new(pb::MemberListResponse { header: None, members }))
}

async fn registered(
    kv: &KvService,
    space: &Namespace,
    prefix: &str,
    metadata: &MetadataMap,
) -> Result<Vec<pb::Member>, Status> {
    let key = space.key(&format!("{prefix}/").into());
    let range_end = end_of_prefix(&key);
    let message = pb::RangeRequest { key, range_end, serializable: true, ..Default::default() };
    let found = kv.read(metadata, message).await?;
    let values = found.kvs.iter().filter_map(|pair| serde_json::from_slice(&pair.value).ok());
    Ok(values.map(Registered::member).collect())
}

/// Keeps this proxy registered.
pub(crate) async fn register(members: Upstream, space: Namespace, advertised: Advertised) {
    loop {
        match hold(&members, &space, &advertised).await {
            Ok(()) => tracing::warn!("session expired; creating a new session to rejoin"),
            Err(error) => tracing::warn!(%error, "failed to create a session"),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Registers under a lease, and renews it until it is gone.
async fn hold(
    members: &Upstream,
    space: &Namespace,
    advertised: &Advertised,
) -> anyhow::Result<()> {
    let mut leases = LeaseClient::new(members.clone());
    let asked = pb::LeaseGrantRequest { ttl: advertised.ttl, ..Default::default() };
    let granted = leases.lease_grant(asked).await?.into_inner();
    let Advertised { address, prefix, .. } = advertised;
    let put = pb::PutRequest {
        key: space.key(&format!("{prefix}/{address}").into()),
        value: serde_json::to_vec(&Registered::own(address))?.into(),
        lease: granted.id,
        ..Default::default()
    };
    KvClient::new(members.clone()).put(put).await?;
    tracing::info!(addr = address, "lease-ttl" = granted.ttl, "registered session with lease");
    let pause = Duration::from_millis(granted.ttl.max(1).unsigned_abs().saturating_mul(1000) / 3);
    loop {
        tokio::time::sleep(pause).await;
        let renewal = futures::stream::iter([pb::LeaseKeepAliveRequest { id: granted.id }]);
        let renewed = match leases.lease_keep_alive(renewal).await {
            Ok(answers) => answers.into_inner().message().await,
            Err(status) => Err(status),
        };
        match renewed {
            Ok(Some(answer)) if answer.ttl > 0 => {}
            // While no member can be reached, the lease may still be there.
            Err(status) => tracing::warn!(%status, "cannot renew the registration"),
            Ok(_) => return Ok(()),
        }
    }
}

/// Looks at who the members are, now and then.
pub(crate) async fn sync(members: Upstream, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        let asked = pb::MemberListRequest { linearizable: true };
        match ClusterClient::new(members.clone()).member_list(asked).await {
            Ok(answer) => {
                let found = answer.into_inner().members.into_iter();
                let voters = found.filter(|member| !member.is_learner);
                let urls: Vec<String> = voters.flat_map(|member| member.client_ur_ls).collect();
                if !urls.is_empty() {
                    members.replace(&urls);
                }
            }
            Err(status) => tracing::info!(%status, "auto sync endpoints failed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_registered_has_etcds_form() {
        let own = serde_json::to_value(Registered::own("127.0.0.1:23790")).unwrap();
        assert_eq!(own["Op"], 0);
        assert_eq!(own["Addr"], "127.0.0.1:23790");
        let theirs = r#"{"Op":0,"Addr":"a:1","Metadata":"{\"name\":\"host\"}"}"#;
        let member = serde_json::from_str::<Registered>(theirs).unwrap().member();
        assert_eq!((member.name, member.client_ur_ls), ("host".into(), vec!["a:1".into()]));
    }
}
