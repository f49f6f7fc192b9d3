//! A virtual IP that one machine holds at a time.
//!
//! It is on the device of its subnet, so that the kernel answers NDP, and ARP even with
//! `arp_ignore=1`. It expires before the holder's Lease, so a process that dies or hangs loses it
//! in time.

use std::net::IpAddr;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use kijabi_common::ip::{self, Family, OfFamily as _};
use rustix::io::Errno;
use tokio::sync::watch;

use crate::command::output;
use crate::links::{Change, apply};
use crate::{neighbours, netlink};

/// How late the kernel's timer removes an address.
const TIMER_SLACK: Duration = Duration::from_millis(500);
const LOOPBACK_INDEX: u32 = 1;

const NEW_ADDRESS: u16 = 20;
const CREATE_OR_REPLACE: u16 = 0x400 | 0x100;
/// Flags of an address.
const NO_DAD: u32 = 0x02;
const PERMANENT: u8 = 0x80;
const NO_PREFIX_ROUTE: u32 = 0x200;
const FLAGS: u16 = 8;
const LOCAL: u16 = 2;
const LIFETIMES: u16 = 6;

/// Holds the address while `expiry` is extended. The kernel removes it before that time.
pub async fn hold_until(address: IpAddr, mut expiry: watch::Receiver<Instant>) {
    loop {
        let device = neighbours::device_for(address).map_or(LOOPBACK_INDEX, |device| device.index);
        let first = renew(address, device, *expiry.borrow_and_update());
        let announced = async {
            if first.is_ok() {
                tracing::info!(%address, "this machine has the floating address");
                neighbours::announce(&[address]).await;
            }
            std::future::pending().await
        };
        let kept = async {
            first?;
            while expiry.changed().await.is_ok() {
                renew(address, device, *expiry.borrow_and_update())?;
            }
            Ok::<(), Errno>(())
        };
        let ended = tokio::select! {
            ended = announced => ended,
            ended = kept => ended,
        };
        if let Err(error) = ended {
            tracing::warn!(%address, %error, "cannot take the floating address");
        }
        if expiry.changed().await.is_err() {
            return;
        }
    }
}

/// Resets the connections to the address and removes it. Without the address nothing could tell a
/// client that waits for an answer that none will come.
pub async fn release(address: IpAddr) {
    let source = address.family().pick(address.to_string(), format!("[{address}]"));
    // Some kernels cannot do this.
    let _ = output("ss", &["--kill", "--tcp", "--numeric", "src", &source]).await;
    let device =
        neighbours::device_for(address).map_or_else(|| "lo".to_owned(), |device| device.name);
    // If this fails, its lifetime ends it.
    let _ = apply([Change::DeleteAddress(device, address.into())]).await;
}

/// Synchronous, because a delay between reading the clock and the request would extend the
/// lifetime.
fn renew(address: IpAddr, device: u32, expiry: Instant) -> Result<(), Errno> {
    let seconds = expiry.saturating_duration_since(clock::now() + TIMER_SLACK).as_secs() as u32;
    if seconds == 0 {
        return Err(Errno::TIMEDOUT);
    }
    let family = address.family();
    // An IPv6 address that is not preferred is no source of this machine's own connections.
    let lifetimes = [family.pick(seconds, 0), seconds, 0, 0].map(u32::to_ne_bytes).concat();
    let flags = family.pick(0, NO_DAD | NO_PREFIX_ROUTE);
    let rest = [
        device.to_ne_bytes().to_vec(),
        netlink::bytes_attribute(LOCAL, &ip::octets(address)),
        netlink::bytes_attribute(LIFETIMES, &lifetimes),
        netlink::bytes_attribute(FLAGS, &flags.to_ne_bytes()),
    ];
    // The start of an `ifaddrmsg`: one address alone, with global scope.
    let head = [netlink::family(family), family.bits(), 0, 0];
    netlink::change(NEW_ADDRESS, CREATE_OR_REPLACE, head, &rest.concat())
}

/// Whether a netlink event sets the lifetime of such an address. A new one also brings a route.
pub(crate) fn is_renewal((kind, body): (u16, &[u8])) -> bool {
    let [family, prefix, flags, ..] = *body else { return false };
    let is_alone = |it: &Family| (netlink::family(*it), it.bits()) == (family, prefix);
    kind == NEW_ADDRESS && Family::ALL.iter().any(is_alone) && flags & PERMANENT == 0
}
