//! Readiness, leadership and write probes for members that are being killed and restarted.
//!
//! A proposal to a dead leader may be lost without a response, so a caller that waits for the first
//! successful write must keep sending new ones.

use bytes::Bytes;
use kijabi_proto::etcdserverpb as pb;
use kijabi_store_client::StoreFlags;

use super::args::{Bench, Common};
use super::session::Session;
use super::wire::Method;

/// A client for probing a cluster's members.
#[derive(Clone)]
pub(crate) struct Probe(Session);

impl Probe {
    /// Connects to nothing yet.
    pub(crate) fn new(endpoints: Vec<String>) -> anyhow::Result<Self> {
        let common = Common { endpoints, ..Bench::parse(["put"])?.common };
        Ok(Self(Session::new(&common, &StoreFlags::default())?))
    }

    /// With these endpoints and certificates, and the login of `store`.
    pub(crate) async fn of(common: &Common, store: &StoreFlags) -> anyhow::Result<Self> {
        Ok(Self(Session::logged_in(common, store).await?))
    }

    pub(crate) async fn status(&self, member: usize) -> anyhow::Result<pb::StatusResponse> {
        self.0.call(member, Method::Status, &pb::StatusRequest::default()).await
    }

    /// A linearizable read on this member.
    pub(crate) async fn read(&self, member: usize) -> anyhow::Result<()> {
        let read = pb::RangeRequest { key: b"ready"[..].into(), ..Default::default() };
        self.0.call::<pb::RangeResponse>(member, Method::Range, &read).await.map(drop)
    }

    /// A put on this member.
    pub(crate) async fn put(&self, member: usize) -> anyhow::Result<()> {
        let put = pb::PutRequest { key: b"ready"[..].into(), ..Default::default() };
        self.0.call::<pb::PutResponse>(member, Method::Put, &put).await.map(drop)
    }

    /// A put of this key and value.
    pub(crate) async fn write(
        &self,
        member: usize,
        key: String,
        value: Vec<u8>,
    ) -> anyhow::Result<()> {
        let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        self.0.call::<pb::PutResponse>(member, Method::Put, &put).await.map(drop)
    }

    /// A serializable read of a key's value.
    pub(crate) async fn read_locally(
        &self,
        member: usize,
        key: &'static str,
    ) -> anyhow::Result<Option<Bytes>> {
        let read = pb::RangeRequest { key: key.into(), serializable: true, ..Default::default() };
        let found: pb::RangeResponse = self.0.call(member, Method::Range, &read).await?;
        Ok(found.kvs.into_iter().next().map(|pair| pair.value))
    }

    /// Whether this member leads.
    pub(crate) async fn is_leader(&self, member: usize) -> anyhow::Result<bool> {
        let status = self.status(member).await?;
        Ok(status.header.is_some_and(|header| header.member_id == status.leader))
    }
}
