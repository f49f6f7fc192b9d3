//! Messages of the device plugin API `v1beta1`, as far as the agent uses them.

use std::collections::BTreeMap;

use prost::Message;

/// A plugin's announcement; `endpoint` is the file name of its socket.
#[derive(Clone, PartialEq, Message)]
pub(super) struct RegisterRequest {
    #[prost(string, tag = "1")]
    pub(super) version: String,
    #[prost(string, tag = "2")]
    pub(super) endpoint: String,
    #[prost(string, tag = "3")]
    pub(super) resource_name: String,
}

/// Which optional calls a plugin implements.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Options {
    #[prost(bool, tag = "1")]
    pub(super) pre_start_required: bool,
    #[prost(bool, tag = "2")]
    pub(super) has_preferred_allocation: bool,
}

/// One message of `ListAndWatch`: all devices of the plugin.
#[derive(Clone, PartialEq, Message)]
pub(super) struct DeviceList {
    #[prost(message, repeated, tag = "1")]
    pub(super) devices: Vec<Device>,
}

/// `health` is `Healthy` or `Unhealthy`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Device {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(string, tag = "2")]
    pub(super) health: String,
}

/// The devices of one container; also the request of `PreStartContainer`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct DeviceIds {
    #[prost(string, repeated, tag = "1")]
    pub(super) ids: Vec<String>,
}

/// The request of `Allocate` and the response of `GetPreferredAllocation`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct PerContainer {
    #[prost(message, repeated, tag = "1")]
    pub(super) containers: Vec<DeviceIds>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct PreferenceRequest {
    #[prost(message, repeated, tag = "1")]
    pub(super) containers: Vec<Choice>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Choice {
    #[prost(string, repeated, tag = "1")]
    pub(super) available: Vec<String>,
    #[prost(string, repeated, tag = "2")]
    pub(super) must_include: Vec<String>,
    #[prost(int32, tag = "3")]
    pub(super) size: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct AllocateResponse {
    #[prost(message, repeated, tag = "1")]
    pub(super) containers: Vec<ContainerEdits>,
}

/// What a container needs in order to use its devices.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ContainerEdits {
    #[prost(btree_map = "string, string", tag = "1")]
    pub(super) envs: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "2")]
    pub(super) mounts: Vec<Mount>,
    #[prost(message, repeated, tag = "3")]
    pub(super) devices: Vec<DeviceNode>,
    #[prost(btree_map = "string, string", tag = "4")]
    pub(super) annotations: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "5")]
    pub(super) cdi_devices: Vec<CdiDevice>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Mount {
    #[prost(string, tag = "1")]
    pub(super) container_path: String,
    #[prost(string, tag = "2")]
    pub(super) host_path: String,
    #[prost(bool, tag = "3")]
    pub(super) read_only: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct DeviceNode {
    #[prost(string, tag = "1")]
    pub(super) container_path: String,
    #[prost(string, tag = "2")]
    pub(super) host_path: String,
    #[prost(string, tag = "3")]
    pub(super) permissions: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct CdiDevice {
    #[prost(string, tag = "1")]
    pub(super) name: String,
}

/// Not part of the API: the devices of one pod, as stored in its directory.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Checkpoint {
    #[prost(message, repeated, tag = "1")]
    pub(super) assignments: Vec<Assignment>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Assignment {
    #[prost(string, tag = "1")]
    pub(super) container: String,
    #[prost(string, tag = "2")]
    pub(super) resource: String,
    #[prost(string, repeated, tag = "3")]
    pub(super) ids: Vec<String>,
    #[prost(message, repeated, tag = "4")]
    pub(super) edits: Vec<ContainerEdits>,
}
