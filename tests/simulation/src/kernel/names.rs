//! The machines' addresses and names.

use std::net::Ipv4Addr;

use kijabi_faults::schedule::Names;

use super::{Kernel, MILLISECOND, threads, with};

/// The third byte of an address that does not move.
const FIXED: u8 = u8::MAX;

pub fn name(machine: usize) -> String {
    format!("m{machine}.test")
}

/// Where clients reach a machine.
pub fn fixed_address(machine: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, FIXED, machine as u8)
}

impl Kernel {
    /// The machine that has or had an address.
    pub(super) fn machine_at(&self, address: Ipv4Addr) -> Option<usize> {
        let [10, 0, _, machine] = address.octets() else { return None };
        Some(usize::from(machine)).filter(|machine| *machine < self.machines.len())
    }

    /// Whether its machine still has the address.
    pub(super) fn is_current(&self, address: Ipv4Addr) -> bool {
        let [_, _, moves, machine] = address.octets();
        moves == FIXED || usize::from(moves) == self.machines[usize::from(machine)].faults.moves
    }
}

/// Asks the name server of the running thread's machine.
pub fn resolve(wanted: &str) -> Option<Ipv4Addr> {
    let server = with(|kernel| kernel.machines[kernel.here()].faults.names);
    threads::sleep(MILLISECOND * if let Names::Slow(ms) = server { ms } else { 1 });
    with(|kernel| {
        let members = kernel.machines.len() - 1;
        let named = (0..members).find(|machine| name(*machine) == wanted)?;
        let machine = match server {
            Names::Missing => return None,
            Names::Wrong => (named + 1) % members,
            Names::Sound | Names::Slow(_) => named,
        };
        Some(Ipv4Addr::new(10, 0, kernel.machines[machine].faults.moves as u8, machine as u8))
    })
}
