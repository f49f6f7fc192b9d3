//! Clients of one member: the crate `etcd-client`, plain gRPC, and etcdctl.

use std::process::Command;

use etcd_client::Client;
use tonic::transport::Channel;

/// The password of the user `root` after [`enable_auth`].
pub const PASSWORD: &str = "secret";

/// The stock client, which shares no code with the store.
pub async fn client(url: &str) -> Client {
    Client::connect([url], None).await.unwrap()
}

/// Generated clients on one connection, for requests that a stock client does not send.
pub async fn grpc(url: &str) -> kijabi_faults::client::Client {
    let endpoint = Channel::from_shared(url.to_owned()).unwrap();
    kijabi_faults::client::Client::new(endpoint.connect().await.unwrap())
}

/// The etcdctl on the path. `endpoints` are separated by commas.
pub fn etcdctl(endpoints: &str) -> Command {
    let mut command = Command::new("etcdctl");
    command.env_remove("ETCDCTL_API").args(["--endpoints", endpoints]);
    command
}

/// Puts a key, and returns the new revision.
pub async fn put(client: &mut Client, key: &str, value: &str) -> i64 {
    client.put(key, value, None).await.unwrap().header().unwrap().revision()
}

/// Adds the user and the role `root`, and enables authentication.
pub async fn enable_auth(client: &mut Client) {
    client.user_add("root", PASSWORD, None).await.unwrap();
    client.role_add("root").await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();
    client.auth_enable().await.unwrap();
}

/// The id of the member that answers.
pub async fn member_id(client: &mut Client) -> u64 {
    client.status().await.unwrap().header().unwrap().member_id()
}
