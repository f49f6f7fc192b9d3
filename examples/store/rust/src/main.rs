//! A put, a transaction, a watch that resumes, a lease and a lock with the crate `etcd-client`.
//! It reads `ETCDCTL_ENDPOINTS`, `ETCDCTL_CACERT`, `ETCDCTL_USER` and `ETCDCTL_PASSWORD` as etcdctl does.

use std::time::Duration;

use etcd_client::{
    Certificate, Client, Compare, CompareOp, ConnectOptions, LockOptions, PutOptions, TlsOptions,
    Txn, TxnOp, WatchOptions,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const TIMEOUT: Duration = Duration::from_secs(15);

async fn connect() -> Result<Client> {
    let variable = |name| std::env::var(name).ok().filter(|it| !it.is_empty());
    let mut options = ConnectOptions::new().with_connect_timeout(TIMEOUT).with_timeout(TIMEOUT);
    if let Some(file) = variable("ETCDCTL_CACERT") {
        let ca = std::fs::read(&file).map_err(|error| format!("{file}: {error}"))?;
        options = options.with_tls(TlsOptions::new().ca_certificate(Certificate::from_pem(ca)));
    }
    if let Some(user) = variable("ETCDCTL_USER") {
        options = match variable("ETCDCTL_PASSWORD") {
            Some(password) => options.with_user(user, password),
            None => {
                let (name, password) = user.split_once(':').ok_or("the user has no password")?;
                options.with_user(name, password)
            }
        };
    }
    let endpoints = variable("ETCDCTL_ENDPOINTS").unwrap_or_else(|| "127.0.0.1:2379".into());
    // The crate spreads calls over all endpoints, dead ones too. So take the first that answers.
    let mut failure = "no endpoint".into();
    for endpoint in endpoints.split(',') {
        let attempt = async {
            let mut client = Client::connect([endpoint], Some(options.clone())).await?;
            client.get("/app/color", None).await.map(|_| client)
        };
        match attempt.await {
            Ok(client) => return Ok(client),
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let mut client = connect().await?;
    let seen = client.put("/app/color", "red", None).await?.header().ok_or("no header")?.revision();

    // Write only if nobody else has since.
    let unchanged = Compare::mod_revision("/app/color", CompareOp::Equal, seen);
    let swap = Txn::new().when([unchanged]).and_then([TxnOp::put("/app/color", "green", None)]);
    println!("swapped: {}", client.txn(swap).await?.succeeded());

    // A watch resumes after the last revision that its client has seen.
    let options = WatchOptions::new().with_start_revision(seen + 1);
    let mut watch = client.watch("/app/color", Some(options)).await?;
    while let Some(response) = watch.message().await? {
        if let Some(missed) = response.events().first().and_then(|event| event.kv()) {
            println!("missed: {}", missed.value_str()?);
            break;
        }
    }

    // The key and the lock end with the lease; `lease_keep_alive` renews it.
    let lease = client.lease_grant(60, None).await?.id();
    client.put("/app/alive", "yes", Some(PutOptions::new().with_lease(lease))).await?;
    let lock = client.lock("/app/job", Some(LockOptions::new().with_lease(lease))).await?;
    println!("locked");
    client.unlock(lock.key()).await?;
    client.lease_revoke(lease).await?;
    println!("alive: {}", client.get("/app/alive", None).await?.count());
    Ok(())
}
