//! A loopback TCP load balancer in front of the cluster's API servers. TLS is passed through.
//!
//! Each connection goes to the most preferred server that is ready, and waits while none is chosen.
//! When that server fails, its connections are closed so that clients reconnect to the next.
//! Without a store leader no server is ready; then a reachable one is used, and requests wait
//! there.

use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::{Either, join_all, select};
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore, watch};

use super::probe::{Health, PROMPT_RESPONSE, Probe, RESPONSE_TIMEOUT};
use super::round_trips::RoundTrips;

/// The readiness probe interval for the server in use.
const PROBE_INTERVAL: Duration = Duration::from_millis(300);
/// The minimum time between probes, however many connections fail.
const PROBE_PAUSE: Duration = Duration::from_millis(50);
/// How many probe rounds pass before more preferred servers are probed again.
const PREFERRED_EVERY: u32 = 10;
/// How long a server may take to accept a connection, beyond its round trips.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a client's connection waits for a server that can be reached.
const SERVER_WAIT: Duration = Duration::from_secs(2);
/// How much later than the others the server in use may answer and stay in use: while the store
/// elects a leader, all of them are silent and then come back together.
const LATER_MAX: Duration = Duration::from_millis(100);
/// The limit on concurrent client connections; further ones wait.
const CONNECTIONS_MAX: usize = 1_024;

/// The API servers in the order of preference, and the one in use.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Selection {
    servers: Vec<SocketAddr>,
    in_use: usize,
}

/// Listens on loopback for the API's clients on this machine; port 0 means any free one.
pub(crate) async fn listen(port: u16) -> anyhow::Result<TcpListener> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    TcpListener::bind(address)
        .await
        .with_context(|| format!("cannot listen on {address} for the API's clients"))
}

/// The decision after a round of probes.
#[derive(Debug, PartialEq)]
enum Verdict {
    Stay,
    Use(usize),
}

/// Proxies connections until shutdown.
#[derive(Clone, Debug)]
pub(crate) struct Balancer {
    address: SocketAddr,
    choice: watch::Sender<Selection>,
    /// The server in use could not be reached.
    unreachable: Arc<Notify>,
    round_trips: RoundTrips,
    shutdown: Shutdown,
}

impl Selection {
    fn new(servers: Vec<SocketAddr>) -> Self {
        Self { servers, in_use: 0 }
    }

    fn server(&self) -> Option<SocketAddr> {
        self.servers.get(self.in_use).copied()
    }

    /// Carries the choice over to a new list. If that lacks the server in use, it stays as the last
    /// entry until another is ready: after a recovery, a list can name only dead servers.
    fn among(&self, mut servers: Vec<SocketAddr>) -> Self {
        servers.extend(self.server().filter(|used| !servers.contains(used)));
        let in_use = self.server().and_then(|used| servers.iter().position(|one| *one == used));
        Self { servers, in_use: in_use.unwrap_or(0) }
    }

    /// Decides from each server's probe result; `None` means not probed.
    fn decide(&self, seen: &[Option<Health>]) -> Verdict {
        let first = |least: Health| seen.iter().position(|health| *health >= Some(least));
        let used = seen[self.in_use];
        let better = match first(Health::Ready) {
            Some(best) if best < self.in_use || used < Some(Health::Ready) => Some(best),
            Some(_) => None,
            // None is ready, so stay with the current server unless it is unreachable.
            None if used == Some(Health::Gone) => first(Health::Alive),
            None => None,
        };
        better.map_or(Verdict::Stay, Verdict::Use)
    }
}

impl Balancer {
    /// Starts serving `listener`. `servers` are in order of preference, and probes verify them with
    /// `ca_pem`.
    pub(crate) fn start(
        listener: Arc<TcpListener>,
        servers: Vec<SocketAddr>,
        ca_pem: &str,
        shutdown: &Shutdown,
    ) -> anyhow::Result<Self> {
        let address = listener.local_addr().context("a bound socket has no address")?;
        let (choice, _) = watch::channel(Selection::new(servers));
        let probe = Arc::new(Probe::new(ca_pem)?);
        let balancer = Self {
            address,
            choice,
            unreachable: Arc::default(),
            round_trips: probe.round_trips.clone(),
            shutdown: shutdown.clone(),
        };
        let (owner, this) = (super::chores::owner(), balancer.clone());
        owner.spawn_until("api-balancer", shutdown, move || this.clone().accept(listener.clone()));
        let this = balancer.clone();
        owner.spawn_until("api-probe", shutdown, move || this.clone().watch_servers(probe.clone()));
        Ok(balancer)
    }

    /// Where clients connect to.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// The server that connections currently go to.
    pub(super) fn in_use(&self) -> Option<SocketAddr> {
        self.choice.borrow().server()
    }

    /// Resolves when one of these servers is in use.
    pub(super) async fn uses_one_of(&self, servers: Vec<SocketAddr>) {
        let is_one = |now: &Selection| now.server().is_some_and(|used| servers.contains(&used));
        // Cannot fail, because `self` holds the sender.
        let _ = self.choice.subscribe().wait_for(is_one).await;
    }

    /// Replaces the servers, in order of preference. An empty list is ignored.
    pub(crate) fn set_servers(&self, servers: Vec<SocketAddr>) {
        if servers.is_empty() {
            return;
        }
        self.choice.send_if_modified(|choice| {
            let next = choice.among(servers);
            let changed = next != *choice;
            if changed {
                *choice = next;
            }
            changed
        });
    }

    async fn accept(self, listener: Arc<TcpListener>) {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            if permits.available_permits() == 0 {
                tracing::warn!(
                    limit = CONNECTIONS_MAX,
                    "too many local API connections; new ones wait"
                );
            }
            let Ok(permit) = permits.clone().acquire_owned().await else { return };
            match listener.accept().await {
                Ok((client, _)) => {
                    let balancer = self.clone();
                    tasks::detach("api-connection", async move {
                        balancer.proxy(client).await;
                        drop(permit);
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "a connection to the API could not be accepted");
                    tokio::time::sleep(PROBE_INTERVAL).await;
                }
            }
        }
    }

    async fn watch_servers(self, probe: Arc<Probe>) {
        let mut turn = 0_u32;
        // After a failure, probe again without waiting for the interval.
        let mut in_need = false;
        loop {
            tokio::time::sleep(PROBE_PAUSE).await;
            if !in_need {
                let _ = tokio::time::timeout(PROBE_INTERVAL, self.unreachable.notified()).await;
            }
            turn = turn.wrapping_add(1);
            let choice = self.choice.borrow().clone();
            let Some(used) = choice.server() else { continue };
            if choice.servers.len() == 1 {
                // There is no alternative server, whatever a probe would show.
                in_need = false;
                continue;
            }
            let health =
                if in_need { None } else { Some(probe.check(used, RESPONSE_TIMEOUT).await) };
            let used_is_ready = health == Some(Health::Ready);
            if used_is_ready && (choice.in_use == 0 || !turn.is_multiple_of(PREFERRED_EVERY)) {
                continue;
            }
            let seen = probe_all(&probe, &choice, health).await;
            in_need = !seen.contains(&Some(Health::Ready));
            if let Verdict::Use(next) = choice.decide(&seen) {
                let server = choice.servers[next];
                tracing::info!(from = %used, to = %server, "switched to another API server");
                self.choice.send_if_modified(|now| {
                    // The list may have changed meanwhile.
                    let index = now.servers.iter().position(|one| *one == server);
                    index.is_some_and(|at| std::mem::replace(&mut now.in_use, at) != at)
                });
            }
        }
    }

    /// Copies both ways until either side closes, another server is chosen, or shutdown. After that
    /// nothing would detect a hung connection, and all hang once this machine's address changes.
    async fn proxy(self, mut client: TcpStream) {
        let mut choice = self.choice.subscribe();
        let Some((server, mut upstream)) = self.connect(&mut choice).await else { return };
        let _ = (client.set_nodelay(true), upstream.set_nodelay(true));
        let other_chosen = async {
            // An error means that the balancer was dropped.
            let _ = choice.wait_for(|now| now.server() != Some(server)).await;
        };
        tokio::select! {
            // Connection errors are for the client and the server to handle.
            _ = tokio::io::copy_bidirectional(&mut client, &mut upstream) => {}
            () = other_chosen => {}
            () = self.shutdown.wait() => {}
        }
    }

    /// Connects to the server in use. On failure it triggers a probe round and waits for the result.
    async fn connect(
        &self,
        choice: &mut watch::Receiver<Selection>,
    ) -> Option<(SocketAddr, TcpStream)> {
        let deadline = clock::now() + SERVER_WAIT;
        loop {
            let server = choice.borrow_and_update().server()?;
            let connecting = self.round_trips.connect(server, CONNECT_TIMEOUT);
            let connected = tokio::select! {
                connected = connecting => connected,
                // An error means that the balancer was dropped.
                other = choice.wait_for(|now| now.server() != Some(server)) => match other {
                    Ok(_) => continue,
                    Err(_) => return None,
                },
            };
            if let Some(upstream) = connected {
                return Some((server, upstream));
            }
            self.unreachable.notify_one();
            if clock::now() >= deadline + self.round_trips.to(server) * 4 {
                return None;
            }
            // It may also be the same one that comes back.
            let _ = tokio::time::timeout(PROBE_INTERVAL, choice.changed()).await;
        }
    }
}

/// Probes the alternatives to the server in use: all, or only more preferred ones if it is ready.
/// `used` is its known health. `None` means not probed.
async fn probe_all(probe: &Probe, choice: &Selection, used: Option<Health>) -> Vec<Option<Health>> {
    // If the server in use is gone, do not wait long for the others to become ready.
    let wait = if used == Some(Health::Gone) { PROMPT_RESPONSE } else { RESPONSE_TIMEOUT };
    let only_preferred = used == Some(Health::Ready);
    let others = choice.servers.iter().enumerate().map(|(at, server)| async move {
        let asked = at != choice.in_use && (!only_preferred || at < choice.in_use);
        if asked { Some(probe.check(*server, wait).await) } else { None }
    });
    let others = pin!(join_all(others));
    let known = used.filter(|health| *health != Health::Alive);
    let again = pin!(async {
        match known {
            Some(known) => known,
            None => probe.check(choice.servers[choice.in_use], RESPONSE_TIMEOUT).await,
        }
    });
    let (mut seen, used) = match select(others, again).await {
        Either::Left((seen, used)) if seen.contains(&Some(Health::Ready)) => {
            let trip = probe.round_trips.to(choice.servers[choice.in_use]);
            let later = tokio::time::timeout(LATER_MAX + trip, used).await;
            (seen, later.unwrap_or(Health::Alive))
        }
        // There is no alternative, so a slow answer is as good as a quick one.
        Either::Left((seen, used)) => (seen, used.await),
        Either::Right((used, others)) => (others.await, used),
    };
    seen[choice.in_use] = Some(used);
    seen
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(ports: &[u16]) -> Vec<SocketAddr> {
        ports.iter().map(|port| SocketAddr::from(([127, 0, 0, 1], *port))).collect()
    }

    #[test]
    fn the_first_ready_server_is_used_or_else_one_that_is_there() {
        let first = Selection::new(servers(&[1, 2, 3]));
        let third = Selection { in_use: 2, ..first.clone() };
        let [gone, alive, ready] = [Health::Gone, Health::Alive, Health::Ready].map(Some);
        for (choice, seen, verdict, why) in [
            (&first, [ready, None, None], Verdict::Stay, "it is ready"),
            (&first, [alive, gone, ready], Verdict::Use(2), "another is ready"),
            (&first, [alive, alive, alive], Verdict::Stay, "nobody is better"),
            (&first, [gone, gone, gone], Verdict::Stay, "nobody is better"),
            (&first, [gone, gone, alive], Verdict::Use(2), "requests can wait there"),
            (&first, [gone, alive, ready], Verdict::Use(2), "ready is better than alive"),
            (&third, [alive, ready, ready], Verdict::Use(1), "a preferred one is back"),
            (&third, [alive, alive, ready], Verdict::Stay, "preferred ones are not ready yet"),
            (&third, [alive, gone, alive], Verdict::Stay, "it is as good as the preferred one"),
        ] {
            assert_eq!(choice.decide(&seen), verdict, "{why}");
        }
    }

    #[tokio::test]
    async fn connections_end_with_the_balancer() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

        let ca = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap().cert.pem();
        let (server, shutdown) = (listen(0).await.unwrap(), Shutdown::new());
        let (listener, known) = (listen(0).await.unwrap(), vec![server.local_addr().unwrap()]);
        let balancer = Balancer::start(Arc::new(listener), known, &ca, &shutdown).unwrap();
        let mut client = TcpStream::connect(balancer.address()).await.unwrap();
        let (mut silent, _) = server.accept().await.unwrap();
        client.write_u8(7).await.unwrap();
        assert_eq!(silent.read_u8().await.unwrap(), 7);
        shutdown.trigger();
        let read = tokio::time::timeout(Duration::from_secs(30), client.read(&mut [0])).await;
        assert_eq!(read.expect("the connection stays open").unwrap(), 0);
    }

    #[test]
    fn a_new_list_keeps_the_server_in_use() {
        let choice = Selection { in_use: 1, ..Selection::new(servers(&[1, 2])) };
        assert_eq!(choice.among(servers(&[3, 1, 2])).server(), choice.server());
        let unlisted = choice.among(servers(&[3, 1]));
        assert_eq!(unlisted, Selection { servers: servers(&[3, 1, 2]), in_use: 2 });
        let [gone, ready] = [Health::Gone, Health::Ready].map(Some);
        assert_eq!(unlisted.decide(&[gone, gone, ready]), Verdict::Stay, "the listed are dead");
        assert_eq!(unlisted.decide(&[gone, ready, ready]), Verdict::Use(1));
        let left = Selection { in_use: 1, ..unlisted };
        assert_eq!(left.among(servers(&[3, 1])).servers, servers(&[3, 1]));
    }
}
