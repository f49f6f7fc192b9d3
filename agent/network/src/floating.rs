//! An address that one machine at a time has, beside those of load balancers.
//!
//! It is on the loopback device, and the kernel answers ARP for it on any other. It has a lifetime
//! shorter than a Lease, so a holder whose process dies has lost it when the next one takes over.

use std::net::Ipv4Addr;
use std::time::Duration;

use kijabi_common::tasks::Shutdown;

use crate::Error;
use crate::balancers::tell;
use crate::command::output;

const LIFETIME_SECONDS: &str = "12";
const RENEW_EVERY: Duration = Duration::from_secs(4);

/// Answers for the address until `term`, and tells the neighbours so. The address then stays for 8 s
/// at least, or until [`give_up`].
pub async fn hold(address: Ipv4Addr, term: Shutdown) {
    let keep = async {
        let mut is_told = false;
        loop {
            let outcome = renew(address).await;
            if let Err(error) = &outcome {
                tracing::warn!(%address, %error, "cannot take the floating address");
            }
            let told = async {
                if outcome.is_ok() && !is_told {
                    tracing::info!(%address, "this machine has the floating address");
                    tell(&[address]).await;
                }
            };
            tokio::join!(told, tokio::time::sleep(RENEW_EVERY));
            is_told = outcome.is_ok();
        }
    };
    tokio::select! {
        () = term.wait() => {}
        () = keep => {}
    }
}

/// Resets the connections to the address and removes it. Without the address nothing could tell a
/// client that waits for an answer that none will come.
pub async fn give_up(address: Ipv4Addr) {
    // Some kernels cannot do this.
    let _ = output("ss", &["--kill", "--tcp", "--numeric", "src", &address.to_string()]).await;
    // If this fails, its lifetime ends it.
    let _ = output("ip", &["address", "delete", &format!("{address}/32"), "dev", "lo"]).await;
}

async fn renew(address: Ipv4Addr) -> Result<(), Error> {
    let address = format!("{address}/32");
    let what = ["address", "replace", &address, "dev", "lo", "scope", "global"];
    let lifetime = ["valid_lft", LIFETIME_SECONDS, "preferred_lft", LIFETIME_SECONDS];
    output("ip", &[&what[..], &lifetime].concat()).await.map(drop)
}
