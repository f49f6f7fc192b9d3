//! A put, a transaction, a watch that resumes, a lease and a lock with the crate `etcd-client`.
//! Without `ETCDCTL_ENDPOINTS` it runs them on an embedded member.
#![allow(clippy::print_stdout, reason = "it is a program")]

use etcd_client::{Client, Compare, CompareOp, LockOptions, PutOptions, Txn, TxnOp, WatchOptions};
use kijabi_server::{Member, embed};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main]
async fn main() -> Result<()> {
    if let Ok(endpoints) = std::env::var("ETCDCTL_ENDPOINTS") {
        return tour(endpoints.split(',').map(String::from).collect()).await;
    }
    let dir = tempfile::tempdir()?;
    let member = Member::start(embed::config(dir.path())).await?;
    let result = tour(member.client_urls()).await;
    member.shutdown().await;
    result
}

async fn tour(endpoints: Vec<String>) -> Result<()> {
    let mut client = Client::connect(endpoints, None).await?;
    let seen = client.put("color", "red", None).await?.header().ok_or("no header")?.revision();

    // Write only if nobody else has since.
    let unchanged = Compare::mod_revision("color", CompareOp::Equal, seen);
    let swap = Txn::new().when([unchanged]).and_then([TxnOp::put("color", "green", None)]);
    println!("swapped: {}", client.txn(swap).await?.succeeded());

    // A watch resumes after the last revision that its client has seen.
    let options = WatchOptions::new().with_start_revision(seen + 1);
    let mut watch = client.watch("color", Some(options)).await?;
    while let Some(response) = watch.message().await? {
        if let Some(missed) = response.events().first().and_then(|event| event.kv()) {
            println!("missed: {}", missed.value_str()?);
            break;
        }
    }

    // The key and the lock end with the lease; `lease_keep_alive` renews it.
    let lease = client.lease_grant(60, None).await?.id();
    client.put("alive", "yes", Some(PutOptions::new().with_lease(lease))).await?;
    let lock = client.lock("job", Some(LockOptions::new().with_lease(lease))).await?;
    println!("locked");
    client.unlock(lock.key()).await?;
    client.lease_revoke(lease).await?;
    println!("alive: {}", client.get("alive", None).await?.count());
    Ok(())
}
