//! Generated wire types and services: the etcd v3 API, gRPC health checking, and the store's Raft
//! log payload and peer protocol.
//!
//! `bytes` fields are [`bytes::Bytes`] slices of the request's buffer, so one small key keeps its
//! whole request alive. Copy anything that is kept for long.
#![allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]

pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}
pub mod authpb {
    tonic::include_proto!("authpb");
}
pub mod etcdstorage {
    tonic::include_proto!("etcdstorage");
}
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}
pub mod health {
    tonic::include_proto!("grpc.health.v1");
}
pub mod kijabi {
    pub mod standby {
        pub mod v1 {
            tonic::include_proto!("kijabi.standby.v1");
        }
    }
    pub mod usage {
        pub mod v1 {
            tonic::include_proto!("kijabi.usage.v1");
        }
    }
    pub mod store {
        pub mod v1 {
            tonic::include_proto!("kijabi.store.v1");
        }
    }
    pub mod peer {
        pub mod v1 {
            tonic::include_proto!("kijabi.peer.v1");
        }
    }
}
pub use kijabi::peer::v1 as peer;
pub use kijabi::standby::v1 as standby;
pub use kijabi::store::v1 as command;
pub use kijabi::usage::v1 as usage;

mod errors;
mod secret;

pub use errors::EtcdError;

/// All files as an encoded `FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Kijabi's own metadata key on a watch stream: for how many milliseconds after a response further
/// events may be batched. It saves CPU time for clients that tolerate the latency.
pub const WATCH_LINGER_MS: &str = "kijabi-linger-ms";

/// Kijabi's own metadata key on a standby's watch stream, which a fence does not end.
pub const WATCH_OF_STANDBY: &str = "kijabi-standby";

/// Kijabi's own metadata key on a snapshot that was taken without the read barrier.
pub const SNAPSHOT_UNCONFIRMED: &str = "x-kijabi-unconfirmed";
/// What both sides log about such a snapshot.
pub const SNAPSHOT_UNCONFIRMED_WARNING: &str =
    "this snapshot may lack acknowledged writes: no quorum confirmed that the member is up to date";

/// The path of etcd's call for one transaction.
pub const TXN_PATH: &str = "/etcdserverpb.KV/Txn";
/// The path of Kijabi's own call for several: [`command::TxnsRequest`].
pub const TXNS_PATH: &str = "/kijabi.store.v1.Txns/Run";
/// The most transactions in one such call.
pub const TXNS_MAX: usize = 128;
