//! The client of one CSI driver's Node service.

use std::collections::BTreeMap;
use std::path::PathBuf;

use prost::Message;

use super::wire::{
    Capabilities, EXPAND_VOLUME, ExpandVolume, GET_VOLUME_STATS, NodeInfo, Nothing, PublishVolume,
    SINGLE_NODE_MULTI_WRITER, STAGE_UNSTAGE_VOLUME, Stage, Stats, StatsRequest, Undo,
    VOLUME_MOUNT_GROUP,
};
use crate::plugins::{CallError, call};

/// A driver that has registered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Driver {
    pub(crate) name: String,
    socket: PathBuf,
    /// From `NodeGetInfo`.
    pub(crate) node_id: String,
    /// The node's volume limit; 0 if there is none.
    pub(crate) volumes_max: i64,
    /// The node's accessible topology.
    pub(crate) topology: BTreeMap<String, String>,
    can: Vec<i32>,
}

impl Driver {
    /// Queries the driver's node info and capabilities.
    pub(crate) async fn connect(name: String, socket: PathBuf) -> Result<Self, CallError> {
        let info: NodeInfo = call(&socket, "/csi.v1.Node/NodeGetInfo", Nothing {}).await?;
        let path = "/csi.v1.Node/NodeGetCapabilities";
        let answer: Capabilities = call(&socket, path, Nothing {}).await?;
        let can = answer.capabilities.iter().filter_map(|one| Some(one.rpc?.kind)).collect();
        let topology = info.accessible_topology.unwrap_or_default().segments.into_iter().collect();
        let volumes_max = info.max_volumes_per_node;
        Ok(Self { name, socket, node_id: info.node_id, volumes_max, topology, can })
    }

    /// Whether it implements `NodeStageVolume`.
    pub(crate) fn stages(&self) -> bool {
        self.can.contains(&STAGE_UNSTAGE_VOLUME)
    }

    /// Whether it applies `fsGroup` itself.
    pub(crate) fn applies_fs_group(&self) -> bool {
        self.can.contains(&VOLUME_MOUNT_GROUP)
    }

    /// Whether it distinguishes `ReadWriteOncePod` from `ReadWriteOnce`.
    pub(crate) fn has_single_node_modes(&self) -> bool {
        self.can.contains(&SINGLE_NODE_MULTI_WRITER)
    }

    /// Whether it implements `NodeExpandVolume`.
    pub(crate) fn expands(&self) -> bool {
        self.can.contains(&EXPAND_VOLUME)
    }

    /// Whether it implements `NodeGetVolumeStats`.
    pub(crate) fn has_stats(&self) -> bool {
        self.can.contains(&GET_VOLUME_STATS)
    }

    pub(crate) async fn stats(&self, request: StatsRequest) -> Result<Stats, CallError> {
        call(&self.socket, "/csi.v1.Node/NodeGetVolumeStats", request).await
    }

    pub(crate) async fn expand(&self, request: ExpandVolume) -> Result<(), CallError> {
        self.invoke("/csi.v1.Node/NodeExpandVolume", request).await
    }

    pub(crate) async fn stage(&self, request: Stage) -> Result<(), CallError> {
        self.invoke("/csi.v1.Node/NodeStageVolume", request).await
    }

    pub(crate) async fn unstage(&self, request: Undo) -> Result<(), CallError> {
        self.invoke("/csi.v1.Node/NodeUnstageVolume", request).await
    }

    pub(crate) async fn publish(&self, request: PublishVolume) -> Result<(), CallError> {
        self.invoke("/csi.v1.Node/NodePublishVolume", request).await
    }

    pub(crate) async fn unpublish(&self, request: Undo) -> Result<(), CallError> {
        self.invoke("/csi.v1.Node/NodeUnpublishVolume", request).await
    }

    async fn invoke<Q>(&self, path: &'static str, request: Q) -> Result<(), CallError>
    where
        Q: Message + Default + 'static,
    {
        call::<Q, Nothing>(&self.socket, path, request).await.map(drop)
    }
}
