//! Compiles the `.proto` files without `protoc`.

use std::path::PathBuf;

use prost::Message as _;

/// Messages with passwords, password hashes or tokens. `src/secret.rs` implements their `Debug`.
const SECRET: [&str; 9] = [
    ".authpb.User",
    ".etcdserverpb.AuthenticateRequest",
    ".etcdserverpb.AuthenticateResponse",
    ".etcdserverpb.AuthUserAddRequest",
    ".etcdserverpb.AuthUserChangePasswordRequest",
    ".kijabi.standby.v1.Row",
    ".kijabi.store.v1.AuthLogin",
    ".kijabi.store.v1.AuthUserCreate",
    ".kijabi.store.v1.AuthUserPassword",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Read at run time: checkouts that share a target directory may share this compiled script.
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?);
    let files = [
        "etcd/kv.proto",
        "etcd/auth.proto",
        "etcd/rpc.proto",
        "etcd/lock.proto",
        "etcd/election.proto",
        "etcd/storage.proto",
        "health/health.proto",
        "kijabi/command.proto",
        "kijabi/membership.proto",
        "kijabi/peer.proto",
        "kijabi/standby.proto",
        "kijabi/txns.proto",
        "kijabi/usage.proto",
    ];
    for file in files {
        println!("cargo:rerun-if-changed={}", root.join(file).display());
    }
    let descriptors = protox::compile(files, [&root])?;
    // For reflection: the JSON gateway and the list of all RPCs.
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure().bytes(".").skip_debug(SECRET).compile_fds(descriptors)?;
    Ok(())
}
