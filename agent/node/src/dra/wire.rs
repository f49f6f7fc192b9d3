//! Messages of the kubelet's DRA plugin API. `v1` and `v1beta1` have the same ones, and the response to
//! NodeUnprepareResources differs from the other only in its entries.

use std::collections::BTreeMap;

use prost::Message;
use serde::{Deserialize, Serialize};

/// The request of both NodePrepareResources and NodeUnprepareResources.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Request {
    #[prost(message, repeated, tag = "1")]
    pub(super) claims: Vec<Claim>,
}

#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub(super) struct Claim {
    #[prost(string, tag = "1")]
    pub(super) namespace: String,
    #[prost(string, tag = "2")]
    pub(super) uid: String,
    #[prost(string, tag = "3")]
    pub(super) name: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct PrepareResponse {
    /// By claim uid.
    #[prost(btree_map = "string, message", tag = "1")]
    pub(super) claims: BTreeMap<String, Prepared>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Prepared {
    #[prost(message, repeated, tag = "1")]
    pub(super) devices: Vec<Device>,
    #[prost(string, tag = "2")]
    pub(super) error: String,
}

#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub(super) struct Device {
    /// Empty if the device belongs to all requests.
    #[prost(string, repeated, tag = "1")]
    pub(super) request_names: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    pub(super) cdi_device_ids: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct UnprepareResponse {
    /// By claim uid.
    #[prost(btree_map = "string, message", tag = "1")]
    pub(super) claims: BTreeMap<String, Unprepared>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Unprepared {
    #[prost(string, tag = "1")]
    pub(super) error: String,
}
