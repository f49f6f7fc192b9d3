//! The RPCs that clients are offered, to be counted. Only the names are read of the protocol's
//! descriptors: the gateway's whole pool of them would take milliseconds of each start.

use prost::Message;

use crate::metrics::rpc::Rpc;

const PACKAGES: &[&str] = &["etcdserverpb", "v3lockpb", "v3electionpb", "grpc.health.v1"];

// The tags are those of `google/protobuf/descriptor.proto`.
#[derive(Message)]
struct Files {
    #[prost(message, repeated, tag = "1")]
    all: Vec<File>,
}

#[derive(Message)]
struct File {
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "6")]
    services: Vec<Service>,
}

#[derive(Message)]
struct Service {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    methods: Vec<Method>,
}

#[derive(Message)]
struct Method {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bool, tag = "5")]
    client_streaming: bool,
    #[prost(bool, tag = "6")]
    server_streaming: bool,
}

pub(crate) fn rpcs() -> Vec<Rpc> {
    let files = Files::decode(kijabi_proto::DESCRIPTORS).expect("the build has written them");
    let mut rpcs = Vec::new();
    for file in files.all.iter().filter(|file| PACKAGES.contains(&file.package.as_str())) {
        for service in &file.services {
            rpcs.extend(service.methods.iter().map(|method| Rpc {
                service: format!("{}.{}", file.package, service.name),
                method: method.name.clone(),
                client_streaming: method.client_streaming,
                server_streaming: method.server_streaming,
            }));
        }
    }
    rpcs
}
