//! Notices changes that others make to the kernel's network state, and collects what does not work.
//!
//! While nothing changes this costs three system calls in each period and wakes no other task.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use kijabi_common::ip::{self};
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, bind, recv, socket_with};
use tokio::sync::watch;

use crate::{Error, floating, netlink, ruleset};

const POLL_EVERY: Duration = Duration::from_millis(200);
/// A part counts as broken once it has failed for so long. Most failures end with the next attempt.
const FAILING_MIN: Duration = Duration::from_secs(3);
/// Characters of an error that get into the Node's condition.
const MESSAGE_CHARS_MAX: usize = 400;
/// The netlink groups for links, and for the addresses and routes of both families.
const GROUPS: u32 = 0x1 | 0x10 | 0x40 | 0x100 | 0x400;
/// Batches of events that are read in one period.
const READS_MAX: usize = 1_024;
const NEW_LINK: u16 = 16;
const DELETE_LINK: u16 = 17;
const LINK_HEADER_BYTES: usize = 16;
const LINK_NAME: u16 = 3;
const ADDRESS_EVENTS: [u16; 2] = [20, 21];
const LINK_SCOPE: u8 = 253;
const ROUTE_EVENTS: [u16; 2] = [24, 25];
const ROUTE_HEADER_BYTES: usize = 12;
const ROUTE_DESTINATION: u16 = 1;
const MAIN_TABLE: u8 = 254;

/// Shared by the parts of one node's network.
#[derive(Debug, Default)]
pub struct Monitor {
    rules: watch::Sender<()>,
    links: watch::Sender<()>,
    /// Since when each part fails, and why.
    failing: Mutex<BTreeMap<&'static str, (Instant, String)>>,
    problem: watch::Sender<Option<String>>,
}

impl Monitor {
    /// Polls the kernel until dropped.
    pub async fn run(self: Arc<Self>) {
        let (netfilter, events) = match (netlink::netfilter(), link_events()) {
            (Ok(netfilter), Ok(events)) => (netfilter, events),
            (Err(error), _) | (_, Err(error)) => {
                tracing::error!(%error, "cannot watch the kernel's rules and routes");
                return std::future::pending().await;
            }
        };
        let (mut generation, mut buffer) = (None, vec![0; netlink::BUFFER_BYTES]);
        loop {
            let now = ruleset::generation(&netfilter);
            if std::mem::replace(&mut generation, now) != now {
                self.rules.send_replace(());
            }
            if links_changed(&events, &mut buffer) {
                self.links.send_replace(());
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    /// Why the node's network does not work, if it does not.
    pub fn problem(&self) -> watch::Receiver<Option<String>> {
        self.problem.subscribe()
    }

    /// Changes with each nftables transaction, also with the agent's own.
    pub(crate) fn rules(&self) -> watch::Receiver<()> {
        self.rules.subscribe()
    }

    /// Changes with devices, addresses and routes, but not with the devices of pods.
    pub(crate) fn links(&self) -> watch::Receiver<()> {
        self.links.subscribe()
    }

    /// Records the outcome of an attempt to `act`. A part that fails has to try again.
    pub(crate) fn report(&self, act: &'static str, outcome: &Result<(), Error>) {
        let mut failing = self.failing.lock();
        let before = failing.remove(act);
        if let Err(error) = outcome {
            let text = error.to_string();
            let line = text.lines().next().unwrap_or_default();
            let message: String = line.chars().take(MESSAGE_CHARS_MAX).collect();
            if before.as_ref().is_none_or(|(_, said)| *said != message) {
                tracing::error!(%error, "cannot {act}");
            }
            failing.insert(act, (before.map_or_else(clock::now, |(since, _)| since), message));
        }
        let broken = failing.iter().filter(|(_, (since, _))| since.elapsed() >= FAILING_MIN);
        let broken: Vec<_> = broken.map(|(act, (_, why))| format!("cannot {act}: {why}")).collect();
        let problem = (!broken.is_empty()).then(|| broken.join("; "));
        if *self.problem.borrow() != problem {
            self.problem.send_replace(problem);
        }
    }
}

fn link_events() -> Result<OwnedFd, Errno> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
    bind(&socket, &SocketAddrNetlink::new(0, GROUPS))?;
    Ok(socket)
}

/// Whether an event is about what IPv6 gives to every device that comes up, also to a pod's.
fn is_link_local((kind, body): (u16, &[u8])) -> bool {
    let [netlink::IPV6, _, _, scope, table, ..] = *body else { return false };
    let attributes = body.get(ROUTE_HEADER_BYTES..).unwrap_or_default();
    let to = || netlink::attribute(attributes, ROUTE_DESTINATION).and_then(ip::from_octets);
    ADDRESS_EVENTS.contains(&kind) && scope == LINK_SCOPE
        || ROUTE_EVENTS.contains(&kind)
            && (table != MAIN_TABLE || to().is_some_and(ip::is_link_local))
}

fn links_changed(events: &OwnedFd, buffer: &mut [u8]) -> bool {
    let is_of_a_pod = |(kind, body): (u16, &[u8])| {
        let attributes = body.get(LINK_HEADER_BYTES..).unwrap_or_default();
        matches!(kind, NEW_LINK | DELETE_LINK)
            && netlink::text(attributes, LINK_NAME).starts_with("veth")
    };
    let mut has_changed = false;
    for _ in 0..READS_MAX {
        match recv(events, &mut *buffer, RecvFlags::empty()) {
            Ok((length, _)) => {
                has_changed |= !netlink::messages(&buffer[..length])
                    .all(|it| is_of_a_pod(it) || is_link_local(it) || floating::is_renewal(it));
            }
            // Events were lost.
            Err(Errno::NOBUFS) => has_changed = true,
            Err(_) => break,
        }
    }
    has_changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_failure_is_a_problem() {
        let monitor = Monitor::default();
        let failure = Err(Error::Config("no such module\nand more".to_owned()));
        monitor.report("load rules", &failure);
        assert_eq!(*monitor.problem().borrow(), None);
        tokio::time::advance(FAILING_MIN).await;
        monitor.report("load rules", &failure);
        monitor.report("set routes", &Ok(()));
        let problem = monitor.problem().borrow().clone();
        assert_eq!(problem.as_deref(), Some("cannot load rules: no such module"));
        monitor.report("load rules", &Ok(()));
        assert_eq!(*monitor.problem().borrow(), None);
    }
}
