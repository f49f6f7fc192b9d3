//! A client for the store's membership, key-value and maintenance calls.
//!
//! It moves to the next endpoint only if the previous one was never reached: a request whose
//! response was lost may have been applied.

use std::time::Duration;

use anyhow::bail;
use bytes::Bytes;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::cluster_client::ClusterClient;
use kijabi_proto::etcdserverpb::kv_client::KvClient;
use kijabi_proto::etcdserverpb::lease_client::LeaseClient;
use kijabi_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kijabi_proto::mvccpb::KeyValue;
use kijabi_store_client::Connection;
use kijabi_store_flags::StoreFlags;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// How long a member that is about to be removed has to show that it is alive.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection to one member.
pub struct Client {
    channel: Channel,
    connection: Connection,
}

impl Client {
    /// Connects to the first endpoint that answers.
    pub async fn connect(access: &StoreFlags) -> anyhow::Result<Self> {
        let mut failures = Vec::new();
        for endpoint in &access.endpoints {
            match access.dial(endpoint).await {
                Ok(channel) => return Self::log_in(channel, access).await,
                Err(error) => failures.push(format!("{endpoint}: {error:#}")),
            }
        }
        bail!("no endpoint can be reached ({})", failures.join("; "))
    }

    async fn log_in(channel: Channel, access: &StoreFlags) -> anyhow::Result<Self> {
        let connection = Connection::new(channel.clone(), access.command_timeout);
        let connection = access.log_in(connection).await?;
        Ok(Self { channel, connection })
    }

    fn request<T>(&self, message: T) -> Request<T> {
        self.connection.request(message)
    }

    fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    pub async fn list(&self) -> anyhow::Result<Vec<pb::Member>> {
        self.members(true).await
    }

    /// Lists the members. Unless `linearizable`, this is the local view and needs no quorum.
    pub async fn members(&self, linearizable: bool) -> anyhow::Result<Vec<pb::Member>> {
        let request = self.request(pb::MemberListRequest { linearizable });
        Ok(done(self.cluster().member_list(request).await)?.members)
    }

    pub async fn add(
        &self,
        peer_ur_ls: Vec<String>,
        is_learner: bool,
    ) -> anyhow::Result<pb::MemberAddResponse> {
        let request = self.request(pb::MemberAddRequest { peer_ur_ls, is_learner });
        done(self.cluster().member_add(request).await)
    }

    pub async fn remove(&self, id: u64) -> anyhow::Result<pb::MemberRemoveResponse> {
        let request = self.request(pb::MemberRemoveRequest { id });
        done(self.cluster().member_remove(request).await)
    }

    pub async fn promote(&self, id: u64) -> anyhow::Result<pb::MemberPromoteResponse> {
        done(self.try_promote(id).await)
    }

    /// Promotes a learner, returning etcd's own error on failure.
    pub async fn try_promote(
        &self,
        id: u64,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        let request = self.request(pb::MemberPromoteRequest { id });
        self.cluster().member_promote(request).await
    }

    pub async fn update(
        &self,
        id: u64,
        peer_ur_ls: Vec<String>,
    ) -> anyhow::Result<pb::MemberUpdateResponse> {
        let request = self.request(pb::MemberUpdateRequest { id, peer_ur_ls });
        done(self.cluster().member_update(request).await)
    }

    /// The first `limit` keys in `[from, end)`, with their values.
    pub async fn range(
        &self,
        from: Vec<u8>,
        end: &'static str,
        limit: i64,
    ) -> anyhow::Result<pb::RangeResponse> {
        let (key, range_end) = (from.into(), end.into());
        let request =
            self.request(pb::RangeRequest { key, range_end, limit, ..Default::default() });
        let mut store = KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        done(store.range(request).await)
    }

    /// A serializable read of a prefix, which needs no quorum.
    pub async fn below(&self, prefix: &str) -> anyhow::Result<Vec<KeyValue>> {
        let request = self.request(pb::RangeRequest {
            key: prefix.to_owned().into(),
            range_end: [prefix.as_bytes(), &[0xff]].concat().into(),
            serializable: true,
            ..Default::default()
        });
        Ok(done(KvClient::new(self.channel.clone()).range(request).await)?.kvs)
    }

    /// A serializable read of one key.
    pub async fn get(&self, key: &str) -> anyhow::Result<Option<Bytes>> {
        Ok(self.below(key).await?.into_iter().find(|pair| pair.key == key).map(|pair| pair.value))
    }

    /// `lease` is 0 for a key without one.
    pub async fn put(&self, key: &[u8], value: Vec<u8>, lease: i64) -> anyhow::Result<()> {
        let (key, value) = (Bytes::copy_from_slice(key), value.into());
        let request = self.request(pb::PutRequest { key, value, lease, ..Default::default() });
        done(KvClient::new(self.channel.clone()).put(request).await).map(drop)
    }

    /// Compare-and-swap on the mod revision, which is 0 for a missing key.
    pub async fn replace(
        &self,
        key: &'static str,
        revision: i64,
        value: Vec<u8>,
    ) -> anyhow::Result<pb::TxnResponse> {
        let unchanged = pb::Compare {
            key: key.into(),
            target: pb::compare::CompareTarget::Mod.into(),
            target_union: Some(pb::compare::TargetUnion::ModRevision(revision)),
            ..Default::default()
        };
        let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        let put = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
        let request = self.request(pb::TxnRequest {
            compare: vec![unchanged],
            success: vec![put],
            failure: Vec::new(),
        });
        done(KvClient::new(self.channel.clone()).txn(request).await)
    }

    pub async fn delete(&self, key: &str) -> anyhow::Result<()> {
        let request = self
            .request(pb::DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() });
        done(KvClient::new(self.channel.clone()).delete_range(request).await).map(drop)
    }

    pub async fn grant_lease(&self, ttl: i64) -> anyhow::Result<i64> {
        let request = self.request(pb::LeaseGrantRequest { ttl, id: 0 });
        Ok(done(LeaseClient::new(self.channel.clone()).lease_grant(request).await)?.id)
    }

    /// The member that answers must be the leader.
    pub async fn move_leader(&self, target_id: u64) -> anyhow::Result<()> {
        let request = self.request(pb::MoveLeaderRequest { target_id });
        done(MaintenanceClient::new(self.channel.clone()).move_leader(request).await).map(drop)
    }

    /// The id of the member that answers.
    pub async fn member_id(&self) -> anyhow::Result<u64> {
        Ok(self.status().await?.header.unwrap_or_default().member_id)
    }

    pub async fn status(&self) -> anyhow::Result<pb::StatusResponse> {
        let request = self.request(pb::StatusRequest {});
        done(MaintenanceClient::new(self.channel.clone()).status(request).await)
    }
}

/// Formats `--initial-cluster`. `name` is for the added member, which has not published its own yet.
pub fn initial_cluster(name: &str, added: u64, members: &[pb::Member]) -> String {
    let pairs = members.iter().flat_map(|member| {
        let name = if member.id == added { name } else { &member.name };
        member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
    });
    pairs.collect::<Vec<_>>().join(",")
}

/// Whether the member answers on one of its client URLs.
pub async fn is_alive(access: &StoreFlags, member: &pb::Member) -> bool {
    let mut access = access.clone();
    access.endpoints.clone_from(&member.client_ur_ls);
    let asked = async {
        let client = Client::connect(&access).await?;
        client.member_id().await
    };
    let answer = tokio::time::timeout(ALIVE_TIMEOUT, asked).await;
    matches!(answer, Ok(Ok(id)) if id == member.id)
}

fn done<T>(answer: Result<Response<T>, Status>) -> anyhow::Result<T> {
    match answer {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => bail!("{}", status.message()),
    }
}
