//! Reads what a copy of the store needs besides its revisions: its position, compactions, hashes,
//! leases and users.

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kijabi_common::clock;
use kijabi_proto::command::{TxnsRequest, TxnsResponse};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::auth_client::AuthClient;
use kijabi_proto::etcdserverpb::lease_client::LeaseClient;
use kijabi_proto::standby::standby_client::StandbyClient;
use kijabi_proto::{EtcdError, TXNS_PATH, standby};
use tonic::Code;

use super::{MESSAGE_BYTES_MAX, SCAN_TIMEOUT};
use crate::connection::Connection;
use crate::error::Error;
use crate::link::timeout_value;
use crate::position::Head;
use crate::transport::Transport;

/// As a key and as a range end: all keys.
pub const ALL: Bytes = Bytes::from_static(&[0]);
/// The store's log shows this name once it has auth enabled.
const NO_USER: &str = "kijabi-standby-asks-whether-auth-is-enabled";
const QUESTIONS_IN_FLIGHT_MAX: usize = 32;

impl Connection {
    /// Kijabi's own service.
    pub fn standby(&self) -> StandbyClient<Transport> {
        StandbyClient::new(self.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX)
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

    pub(crate) async fn count(
        &self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Error> {
        self.call(self.kv().range(pb::RangeRequest { key: ALL, count_only: true, ..request })).await
    }

    /// This member's revision, if it lets a client without a token read.
    pub async fn open_revision(&self) -> Result<Option<i64>, Error> {
        let anonymous = Self { transport: self.transport.anonymous(), ..self.clone() };
        match anonymous.count(pb::RangeRequest { serializable: true, ..Default::default() }).await {
            Err(Error::Denied { .. }) => Ok(None),
            response => response.map(|it| Some(it.header.unwrap_or_default().revision)),
        }
    }

    /// Whether auth is enabled. Unlike [`Self::auth_status`], a failed login costs no entry in etcd's
    /// log, and needs no rights.
    pub async fn has_auth(&self) -> Result<bool, Error> {
        let request = pb::AuthenticateRequest { name: NO_USER.into(), password: String::new() };
        match self.call(AuthClient::new(self.transport.anonymous()).authenticate(request)).await {
            Ok(_) | Err(Error::Denied { .. }) => Ok(true),
            Err(error) if error.is(EtcdError::AuthNotEnabled) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether no key existed at `revision`.
    pub async fn is_empty_at(&self, revision: i64) -> Result<bool, Error> {
        let all =
            pb::RangeRequest { range_end: ALL, revision, serializable: true, ..Default::default() };
        Ok(self.count(all).await?.count == 0)
    }

    /// The hash up to `revision`, or to the current one for 0. `hash_revision` is always set.
    pub async fn hash(&self, revision: i64) -> Result<pb::HashKvResponse, Error> {
        let request = pb::HashKvRequest { revision };
        let hash =
            self.within(SCAN_TIMEOUT, self.maintenance().hash_kv(request)).await?.into_inner();
        let hash_revision =
            if revision > 0 { revision } else { hash.header.unwrap_or_default().revision };
        Ok(pb::HashKvResponse { hash_revision, ..hash })
    }

    /// Checks for the role root without costing the store anything.
    pub async fn check_rights(&self) -> Result<(), Error> {
        let future = pb::HashKvRequest { revision: i64::MAX };
        match self.call(self.maintenance().hash_kv(future)).await {
            Err(error) if !error.has_code(Code::OutOfRange) => Err(error),
            _ => Ok(()),
        }
    }

    fn leases(&self) -> LeaseClient<Transport> {
        LeaseClient::new(self.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// The ids of all leases.
    pub async fn lease_ids(&self) -> Result<Vec<i64>, Error> {
        let listed = self.call(self.leases().lease_leases(pb::LeaseLeasesRequest {})).await?;
        Ok(listed.leases.into_iter().map(|lease| lease.id).collect())
    }

    /// The leases of these ids that exist, with their granted TTLs. The remaining TTL cannot tell
    /// that one is gone: it is negative also for a lease that etcd has yet to revoke.
    pub async fn granted(&self, ids: Vec<i64>) -> Result<Vec<standby::Lease>, Error> {
        let ask = |id| async move {
            let request = pb::LeaseTimeToLiveRequest { id, keys: false };
            let ttl = self.call(self.leases().lease_time_to_live(request)).await?.granted_ttl;
            Ok::<_, Error>(standby::Lease { id, ttl })
        };
        let answers = stream::iter(ids).map(ask).buffer_unordered(QUESTIONS_IN_FLIGHT_MAX);
        let mut leases: Vec<_> = answers.try_collect().await?;
        leases.retain(|lease| lease.ttl > 0);
        Ok(leases)
    }

    /// Whether auth is enabled, and its revision; `None` from etcd 3.4.
    pub async fn auth_status(&self) -> Result<Option<(bool, u64)>, Error> {
        let mut client = AuthClient::new(self.channel());
        match self.call(client.auth_status(pb::AuthStatusRequest {})).await {
            Err(error) if error.has_code(Code::Unimplemented) => Ok(None),
            status => status.map(|it| Some((it.enabled, it.auth_revision))),
        }
    }

    /// Their names; `None` if there is neither a user nor a role.
    pub async fn users_and_roles(&self) -> Result<Option<[Vec<String>; 2]>, Error> {
        let mut client = AuthClient::new(self.channel());
        let users = self.call(client.user_list(pb::AuthUserListRequest {})).await?.users;
        let roles = self.call(client.role_list(pb::AuthRoleListRequest {})).await?.roles;
        Ok(Some([users, roles]).filter(|it| !it.iter().all(Vec::is_empty)))
    }

    /// Whether the member has Kijabi's call for several transactions, which is older than standbys.
    pub async fn is_kijabi(&self) -> Result<bool, Error> {
        let none = TxnsRequest::default();
        let call = self.transport.link.unary(TXNS_PATH, &none, timeout_value(self.timeout), 0);
        match self.within::<TxnsResponse>(self.timeout, call).await {
            Err(error) if error.has_code(Code::Unimplemented) => Ok(false),
            answer => answer.map(|_| true),
        }
    }

    /// The member's record; `None` from etcd, and from a Kijabi that knows no standby.
    pub async fn record(&self) -> Result<Option<standby::Record>, Error> {
        match self.call(self.standby().status(standby::StatusRequest {})).await {
            Err(error) if error.has_code(Code::Unimplemented) => Ok(None),
            status => status.map(|it| Some(it.record.unwrap_or_default())),
        }
    }
}
