//! Messages of the kubelet's DRA plugin API. `v1` and `v1beta1` have the same ones, and the response to
//! NodeUnprepareResources differs from the other only in its entries.

use std::collections::BTreeMap;

use prost::Message;
use serde::{Deserialize, Serialize};

/// The request of both NodePrepareResources and NodeUnprepareResources.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Request {
    #[prost(message, repeated, tag = "1")]
    pub(crate) claims: Vec<Claim>,
}

#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub(crate) struct Claim {
    #[prost(string, tag = "1")]
    pub(crate) namespace: String,
    #[prost(string, tag = "2")]
    pub(crate) uid: String,
    #[prost(string, tag = "3")]
    pub(crate) name: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PrepareResponse {
    /// By claim uid.
    #[prost(btree_map = "string, message", tag = "1")]
    pub(crate) claims: BTreeMap<String, Prepared>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Prepared {
    #[prost(message, repeated, tag = "1")]
    pub(crate) devices: Vec<Device>,
    #[prost(string, tag = "2")]
    pub(crate) error: String,
}

#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub(crate) struct Device {
    /// Empty if the device belongs to all requests.
    #[prost(string, repeated, tag = "1")]
    pub(crate) request_names: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    pub(crate) cdi_device_ids: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct UnprepareResponse {
    /// By claim uid.
    #[prost(btree_map = "string, message", tag = "1")]
    pub(crate) claims: BTreeMap<String, Unprepared>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Unprepared {
    #[prost(string, tag = "1")]
    pub(crate) error: String,
}
