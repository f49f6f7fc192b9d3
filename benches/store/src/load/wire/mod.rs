//! A minimal gRPC client, because its CPU time is taken from a server on the same machine.
//!
//! There is no task, channel or allocation per request: a [`Connection`] calls back with a slice.

mod connection;
mod frame;
mod hpack;
mod huffman;
mod scan;

pub(super) use connection::{Connection, Event, WireError};
pub(super) use scan::{Field, fields};

use connection::PREFIX_BYTES;

/// The gRPC methods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    Put,
    Range,
    RangeStream,
    DeleteRange,
    Txn,
    Compact,
    LeaseGrant,
    LeaseRevoke,
    LeaseKeepAlive,
    Watch,
    Status,
    Snapshot,
    HashKv,
    Defragment,
    LeaseLeases,
    MoveLeader,
    Lock,
    Unlock,
    AuthEnable,
    Authenticate,
    UserAdd,
    UserGrantRole,
    RoleAdd,
    RoleGrantPermission,
}

impl Method {
    pub(super) fn path(self) -> &'static str {
        match self {
            Self::Put => "/etcdserverpb.KV/Put",
            Self::Range => "/etcdserverpb.KV/Range",
            Self::RangeStream => "/etcdserverpb.KV/RangeStream",
            Self::DeleteRange => "/etcdserverpb.KV/DeleteRange",
            Self::Txn => "/etcdserverpb.KV/Txn",
            Self::Compact => "/etcdserverpb.KV/Compact",
            Self::LeaseGrant => "/etcdserverpb.Lease/LeaseGrant",
            Self::LeaseRevoke => "/etcdserverpb.Lease/LeaseRevoke",
            Self::LeaseKeepAlive => "/etcdserverpb.Lease/LeaseKeepAlive",
            Self::Watch => "/etcdserverpb.Watch/Watch",
            Self::Status => "/etcdserverpb.Maintenance/Status",
            Self::Snapshot => "/etcdserverpb.Maintenance/Snapshot",
            Self::HashKv => "/etcdserverpb.Maintenance/HashKV",
            Self::Defragment => "/etcdserverpb.Maintenance/Defragment",
            Self::LeaseLeases => "/etcdserverpb.Lease/LeaseLeases",
            Self::MoveLeader => "/etcdserverpb.Maintenance/MoveLeader",
            Self::Lock => "/v3lockpb.Lock/Lock",
            Self::Unlock => "/v3lockpb.Lock/Unlock",
            Self::AuthEnable => "/etcdserverpb.Auth/AuthEnable",
            Self::Authenticate => "/etcdserverpb.Auth/Authenticate",
            Self::UserAdd => "/etcdserverpb.Auth/UserAdd",
            Self::UserGrantRole => "/etcdserverpb.Auth/UserGrantRole",
            Self::RoleAdd => "/etcdserverpb.Auth/RoleAdd",
            Self::RoleGrantPermission => "/etcdserverpb.Auth/RoleGrantPermission",
        }
    }

    /// Whether the client may send more than one message.
    pub(super) fn stays_open(self) -> bool {
        matches!(self, Self::LeaseKeepAlive | Self::Watch)
    }
}

/// Where a request's messages are written.
pub(super) struct Messages<'a>(&'a mut Vec<u8>);

impl<'a> Messages<'a> {
    /// Clears `buffer` and writes into it.
    pub(super) fn new(buffer: &'a mut Vec<u8>) -> Self {
        buffer.clear();
        Self(buffer)
    }

    /// Adds a message.
    pub(super) fn push(&mut self, message: &impl prost::Message) {
        let length = message.encoded_len();
        self.0.reserve(PREFIX_BYTES + length);
        self.0.push(0);
        self.0.extend_from_slice(&(length as u32).to_be_bytes());
        message.encode(self.0).expect("there is room");
    }
}
