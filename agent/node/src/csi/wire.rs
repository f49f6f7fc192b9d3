//! The messages of `proto/csi.proto`, and short names for the values of its enums.

pub(crate) use crate::proto::csi::*;
pub(crate) use crate::proto::registration::RegistrationStatus;

pub(crate) const STAGE_UNSTAGE_VOLUME: i32 = rpc::Kind::StageUnstageVolume as i32;
pub(crate) const GET_VOLUME_STATS: i32 = rpc::Kind::GetVolumeStats as i32;
pub(crate) const EXPAND_VOLUME: i32 = rpc::Kind::ExpandVolume as i32;
pub(crate) const SINGLE_NODE_MULTI_WRITER: i32 = rpc::Kind::SingleNodeMultiWriter as i32;
pub(crate) const VOLUME_MOUNT_GROUP: i32 = rpc::Kind::VolumeMountGroup as i32;
pub(crate) const UNIT_BYTES: i32 = volume_usage::Unit::Bytes as i32;
pub(crate) const UNIT_INODES: i32 = volume_usage::Unit::Inodes as i32;
