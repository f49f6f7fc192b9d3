//! `gateway start`: a TCP (L4) proxy that balances connections over the members.
//!
//! An unreachable endpoint is deactivated and probed every `--retry-delay`. Until it recovers, it
//! is tried only as a last resort.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::future::BoxFuture;
use kijabi_common::supervisor::Owner;
use kijabi_common::tasks::{self, Shutdown};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use crate::flags::GatewayFlags;
use crate::limits::{CONNECT_TIMEOUT, RESERVED_DESCRIPTORS};
use crate::upstream::dial_error_text;

/// One member's endpoint.
#[derive(Debug)]
struct Remote {
    address: String,
    inactive: AtomicBool,
}

/// All endpoints, used round-robin.
#[derive(Debug)]
struct Remotes {
    all: Vec<Remote>,
    round_robin: AtomicUsize,
    retry_delay: Duration,
}

/// Runs the gateway until the shutdown.
pub(crate) async fn run(
    flags: GatewayFlags,
    ready: impl FnOnce(),
    shutdown: Shutdown,
) -> anyhow::Result<()> {
    flags.warn();
    let endpoints: Vec<String> =
        flags.endpoints.iter().map(|endpoint| without_scheme(endpoint).to_owned()).collect();
    let listen = &flags.listen_addr;
    reject_loops(listen, &endpoints).await?;
    let bound = kijabi_server::front::bind_tcp(listen).await;
    let (listener, address) = bound.with_context(|| format!("listen tcp {listen}"))?;
    tracing::info!(%address, endpoints = endpoints.join(","), "ready to proxy client requests");
    ready();
    let all = endpoints
        .into_iter()
        .map(|address| Remote { address, inactive: AtomicBool::new(false) })
        .collect();
    // etcd treats a zero delay as five minutes.
    let retry_delay =
        if flags.retry_delay.is_zero() { Duration::from_secs(300) } else { flags.retry_delay };
    let remotes = Arc::new(Remotes { all, round_robin: AtomicUsize::new(0), retry_delay });
    let monitored = Arc::clone(&remotes);
    Owner::new("gateway").spawn_until("monitor", &shutdown, move || {
        let monitored = Arc::clone(&monitored);
        async move { monitored.monitor().await }
    });
    accept_boxed(listener, remotes, shutdown).await;
    Ok(())
}

/// Boxed, so that the work is compiled in this crate and with its optimisation, not in each caller's.
fn accept_boxed(
    listener: TcpListener,
    remotes: Arc<Remotes>,
    shutdown: Shutdown,
) -> BoxFuture<'static, ()> {
    Box::pin(async move { accept(&listener, &remotes, &shutdown).await })
}

async fn accept(listener: &TcpListener, remotes: &Arc<Remotes>, shutdown: &Shutdown) {
    let permits = Arc::new(Semaphore::new(connections_max()));
    loop {
        // Backpressure: at the connection limit, clients wait in the listen backlog.
        let next = async {
            let permit = Arc::clone(&permits).acquire_owned().await;
            (listener.accept().await, permit)
        };
        let (accepted, permit) = tokio::select! {
            () = shutdown.wait() => return,
            next = next => next,
        };
        match accepted {
            Ok((stream, _)) => {
                let remotes = Arc::clone(remotes);
                drop(tasks::spawn_until("connection", shutdown.clone(), async move {
                    remotes.serve(stream).await;
                    drop(permit);
                }));
            }
            Err(error) => {
                // Out of descriptors, or a connection that was reset before it was accepted.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}

/// Each connection takes two descriptors.
fn connections_max() -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    (limit.saturating_sub(RESERVED_DESCRIPTORS) / 2).clamp(1, Semaphore::MAX_PERMITS)
}

/// `host:port` of an endpoint that may be a URL.
fn without_scheme(endpoint: &str) -> &str {
    let rest = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
    rest.split('/').next().unwrap_or(rest)
}

/// As in Go, an empty host means all interfaces.
fn with_default_host(address: &str) -> String {
    if address.starts_with(':') { format!("0.0.0.0{address}") } else { address.to_owned() }
}

fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    if bare.is_none() && host.contains(':') {
        return None;
    }
    Some((bare.unwrap_or(host), port.parse().ok()?))
}

/// Rejects endpoints that resolve to the gateway itself, with etcd's error messages.
async fn reject_loops(listen: &str, endpoints: &[String]) -> anyhow::Result<()> {
    for endpoint in endpoints {
        if host_and_port(endpoint).is_none() {
            bail!("error parsing endpoint {endpoint:?}");
        }
    }
    let bind_addr = with_default_host(listen);
    let Some((host, port)) = host_and_port(&bind_addr) else {
        bail!("failed to validate listen address: {listen}");
    };
    let Ok(listen_addrs) = tokio::net::lookup_host((host, port)).await else {
        bail!("failed to resolve listen host: {host}");
    };
    let listen_addrs: Vec<SocketAddr> = listen_addrs.collect();
    for endpoint in endpoints {
        let target = endpoint.rsplit_once(':').map_or("", |(target, _)| target);
        let Ok(resolved) = tokio::net::lookup_host(endpoint).await else {
            bail!("failed to resolve endpoint host: {target}");
        };
        for address in resolved {
            if port != 0 && listen_addrs.contains(&address) {
                let to = format!("{endpoint}->{address}");
                bail!(
                    "SRV or endpoint ({to}) should not resolve to the gateway listen addr ({listen})"
                );
            }
        }
    }
    Ok(())
}

// === impl Remote ===

impl Remote {
    async fn connect(&self) -> io::Result<TcpStream> {
        let connecting = TcpStream::connect(&self.address);
        match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(connected) => connected,
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    fn is_inactive(&self) -> bool {
        self.inactive.load(Ordering::Relaxed)
    }
}

// === impl Remotes ===

impl Remotes {
    /// The order in which the next connection tries the endpoints.
    // Differs from etcd: if all endpoints are inactive, they are still tried, instead of closing
    // the connection.
    fn order(&self) -> Vec<&Remote> {
        let (inactive, mut order): (Vec<&Remote>, Vec<&Remote>) =
            self.all.iter().partition(|remote| remote.is_inactive());
        let first = self.round_robin.fetch_add(1, Ordering::Relaxed);
        let count = order.len().max(1);
        order.rotate_left(first % count);
        order.extend(inactive);
        order
    }

    /// Connects to the first member that can be reached.
    async fn connect(&self) -> Option<TcpStream> {
        for remote in self.order() {
            match remote.connect().await {
                Ok(stream) => {
                    remote.inactive.store(false, Ordering::Relaxed);
                    return Some(stream);
                }
                Err(error) => {
                    if !remote.inactive.swap(true, Ordering::Relaxed) {
                        let (address, interval) = (&remote.address, self.retry_delay);
                        let error = dial_error_text(address, &error);
                        tracing::warn!(address, ?interval, error, "deactivated endpoint");
                    }
                }
            }
        }
        None
    }

    /// Copies bytes in both directions until both sides have closed.
    async fn serve(&self, mut client: TcpStream) {
        let Some(mut member) = self.connect().await else { return };
        // Disable Nagle's algorithm, which delays small messages.
        let _ = (client.set_nodelay(true), member.set_nodelay(true));
        // This propagates backpressure and supports half-closed connections.
        if let Err(error) = tokio::io::copy_bidirectional(&mut client, &mut member).await {
            tracing::debug!(%error, "a connection ended with an error");
        }
    }

    /// Periodically probes inactive endpoints and reactivates them.
    async fn monitor(&self) {
        loop {
            tokio::time::sleep(self.retry_delay).await;
            for remote in self.all.iter().filter(|remote| remote.is_inactive()) {
                let (address, interval) = (&remote.address, self.retry_delay);
                match remote.connect().await {
                    Ok(_) => {
                        remote.inactive.store(false, Ordering::Relaxed);
                        tracing::info!(address, "activated");
                    }
                    Err(error) => {
                        let error = dial_error_text(address, &error);
                        tracing::warn!(
                            address,
                            ?interval,
                            error,
                            "failed to activate endpoint (stay inactive for another interval)"
                        );
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_robin_tries_inactive_endpoints_last() {
        let remote = |address: &str, inactive| Remote {
            address: address.to_owned(),
            inactive: AtomicBool::new(inactive),
        };
        let all = vec![remote("a", false), remote("b", true), remote("c", false)];
        let remotes =
            Remotes { all, round_robin: AtomicUsize::new(0), retry_delay: Duration::ZERO };
        let order = || {
            let order = remotes.order();
            order.iter().map(|remote| remote.address.as_str()).collect::<String>()
        };
        assert_eq!([order(), order(), order()], ["acb", "cab", "acb"]);
    }

    #[tokio::test]
    async fn invalid_addresses_are_rejected_with_etcds_messages() {
        for (listen, endpoint, expected) in [
            ("127.0.0.1:1", "nothing", "error parsing endpoint \"nothing\""),
            ("nothing", "127.0.0.1:2", "failed to validate listen address: nothing"),
            (
                "127.0.0.1:2",
                "127.0.0.1:2",
                "SRV or endpoint (127.0.0.1:2->127.0.0.1:2) should not resolve to the gateway \
                 listen addr (127.0.0.1:2)",
            ),
        ] {
            let error = reject_loops(listen, &[endpoint.to_owned()]).await.unwrap_err();
            assert_eq!(error.to_string(), expected);
        }
        assert_eq!(without_scheme("https://[::1]:2379/"), "[::1]:2379");
    }
}
