//! The single calls to one member of the source.

use std::time::Duration;

use bytes::Bytes;
use kijabi_common::clock;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::cluster_client::ClusterClient;
use kijabi_proto::etcdserverpb::kv_client::KvClient;
use kijabi_proto::etcdserverpb::lease_client::LeaseClient;
use kijabi_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kijabi_proto::standby;
use kijabi_proto::standby::standby_client::StandbyClient;
use kijabi_store_client::Connection;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::{CALL_TIMEOUT, Error};

/// For a call that reads the whole store.
pub(crate) const SCAN_TIMEOUT: Duration = Duration::from_secs(600);
/// The largest response. It holds the largest value, or several million leases or deletions.
pub(crate) const MESSAGE_BYTES_MAX: usize = 129 << 20;
/// As a key and as a range end: all keys.
pub const ALL: Bytes = Bytes::from_static(&[0]);

/// A connection to one member.
pub struct Link {
    pub url: String,
    pub connection: Connection,
}

/// The source's position after a linearizable read.
#[derive(Clone, Copy, Debug)]
pub struct Head {
    pub cluster_id: u64,
    pub revision: i64,
    pub raft_term: u64,
    /// `None` if a balancer took the question to another member, which may lag.
    pub raft_index: Option<u64>,
    /// The wall clock before the read.
    pub time_ms: u64,
}

impl Link {
    pub fn request<T>(&self, message: T) -> Request<T> {
        self.connection.request(message)
    }

    pub fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.connection.channel())
    }

    /// Kijabi's own service.
    pub fn standby(&self) -> StandbyClient<Channel> {
        StandbyClient::new(self.connection.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Awaits a call for [`CALL_TIMEOUT`].
    pub async fn call<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Error> {
        self.within(CALL_TIMEOUT, call).await.map(Response::into_inner)
    }

    pub async fn within<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Error> {
        let result =
            tokio::time::timeout(limit, call).await.map_err(|_| Error::timeout(&self.url))?;
        result.map_err(|status| Error::of(&self.url, &status))
    }

    pub async fn status(&self) -> Result<pb::StatusResponse, Error> {
        self.call(self.maintenance().status(self.request(pb::StatusRequest {}))).await
    }

    /// Afterwards this member has every write that was acknowledged before.
    pub async fn head(&self) -> Result<Head, Error> {
        let time_ms = clock::wall_ms();
        let header = self.count(pb::RangeRequest::default()).await?.header.unwrap_or_default();
        let status = self.status().await?;
        let is_same_member = status.header.is_some_and(|it| it.member_id == header.member_id);
        Ok(Head {
            cluster_id: header.cluster_id,
            revision: header.revision,
            raft_term: header.raft_term,
            raft_index: is_same_member.then_some(status.raft_index),
            time_ms,
        })
    }

    async fn count(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        let request = self.request(pb::RangeRequest { key: ALL, count_only: true, ..request });
        self.call(KvClient::new(self.connection.channel()).range(request)).await
    }

    /// This member's revision, if it lets a client without a token read.
    pub async fn open_revision(&self) -> Result<Option<i64>, Error> {
        let request = pb::RangeRequest {
            key: ALL,
            serializable: true,
            count_only: true,
            ..Default::default()
        };
        match self.call(KvClient::new(self.connection.channel()).range(request)).await {
            Err(Error::Denied(_)) => Ok(None),
            response => response.map(|it| Some(it.header.unwrap_or_default().revision)),
        }
    }

    /// Whether no key existed at `revision`.
    pub async fn is_empty_at(&self, revision: i64) -> Result<bool, Error> {
        let all =
            pb::RangeRequest { range_end: ALL, revision, serializable: true, ..Default::default() };
        Ok(self.count(all).await?.count == 0)
    }

    /// The compacted revision, if it is above `known`.
    pub async fn compacted_above(&self, known: i64) -> Result<Option<i64>, Error> {
        let revision = known.max(1);
        // Only a watch tells the number, but one that is not compacted would scan the history.
        match self
            .count(pb::RangeRequest { revision, serializable: true, ..Default::default() })
            .await
        {
            Err(Error::Compacted) => self.compaction_after(revision).await.map(Some),
            counted => counted.map(|_| None),
        }
    }

    /// The hash up to `revision`, or to the current one for 0. `hash_revision` is always set.
    pub async fn hash(&self, revision: i64) -> Result<pb::HashKvResponse, Error> {
        let request = self.request(pb::HashKvRequest { revision });
        let hash =
            self.within(SCAN_TIMEOUT, self.maintenance().hash_kv(request)).await?.into_inner();
        let hash_revision =
            if revision > 0 { revision } else { hash.header.unwrap_or_default().revision };
        Ok(pb::HashKvResponse { hash_revision, ..hash })
    }

    /// Checks for the role root without costing the source anything.
    pub async fn check_rights(&self) -> Result<(), Error> {
        let future = self.request(pb::HashKvRequest { revision: i64::MAX });
        match self.call(self.maintenance().hash_kv(future)).await {
            Err(error) if !error.has_code(Code::OutOfRange) => Err(error),
            _ => Ok(()),
        }
    }

    fn leases(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.connection.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub async fn lease_ids(&self) -> Result<Vec<i64>, Error> {
        let listed =
            self.call(self.leases().lease_leases(self.request(pb::LeaseLeasesRequest {}))).await?;
        Ok(listed.leases.into_iter().map(|lease| lease.id).collect())
    }

    /// The granted TTL; `None` if the lease is gone. The remaining TTL cannot tell that: it is
    /// negative also for a lease that etcd has yet to revoke.
    pub async fn lease_ttl(&self, id: i64) -> Result<Option<i64>, Error> {
        let request = self.request(pb::LeaseTimeToLiveRequest { id, keys: false });
        let lease = self.call(self.leases().lease_time_to_live(request)).await?;
        Ok(Some(lease.granted_ttl).filter(|ttl| *ttl > 0))
    }

    /// Whether auth is enabled, and its revision; `None` from etcd 3.4.
    pub async fn auth_status(&self) -> Result<Option<(bool, u64)>, Error> {
        match self.within(CALL_TIMEOUT, self.connection.auth_status()).await {
            Err(error) if error.has_code(Code::Unimplemented) => Ok(None),
            status => status.map(|it| Some((it.enabled, it.auth_revision))),
        }
    }

    /// Their names; `None` if there is neither a user nor a role.
    pub async fn users_and_roles(&self) -> Result<Option<[Vec<String>; 2]>, Error> {
        let names = self.within(CALL_TIMEOUT, self.connection.users_and_roles()).await?;
        Ok(Some(names).filter(|it| !it.iter().all(Vec::is_empty)))
    }

    pub async fn members(&self) -> Result<Vec<pb::Member>, Error> {
        let request = self.request(pb::MemberListRequest { linearizable: true });
        Ok(self
            .call(ClusterClient::new(self.connection.channel()).member_list(request))
            .await?
            .members)
    }

    /// The member's record; `None` from etcd, and from a Kijabi that knows no standby.
    pub async fn record(&self) -> Result<Option<standby::Record>, Error> {
        match self.call(self.standby().status(self.request(standby::StatusRequest {}))).await {
            Err(error) if error.has_code(Code::Unimplemented) => Ok(None),
            status => status.map(|it| Some(it.record.unwrap_or_default())),
        }
    }
}
