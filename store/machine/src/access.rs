//! Lets readers use the state machine while an entry is applied.

use std::ops::{Deref, DerefMut};

use crate::lease::Leases;
use crate::machine::Machine;
use crate::mvcc::{Mvcc, Target};

/// The single writer's hold on a lock, which is exclusive from a mutable use to the next pause.
pub trait Access: DerefMut<Target = Machine> {
    /// May admit readers, but no other writer.
    fn pause(&mut self);
}

/// Access without pauses.
#[derive(Debug)]
pub struct Exclusive<'a>(pub &'a mut Machine);

impl Deref for Exclusive<'_> {
    type Target = Machine;

    fn deref(&self) -> &Machine {
        self.0
    }
}

impl DerefMut for Exclusive<'_> {
    fn deref_mut(&mut self) -> &mut Machine {
        self.0
    }
}

impl Access for Exclusive<'_> {
    fn pause(&mut self) {}
}

impl Target for &mut dyn Access {
    fn mvcc(&self) -> &Mvcc {
        &self.mvcc
    }

    fn mvcc_mut(&mut self) -> &mut Mvcc {
        &mut self.mvcc
    }

    fn leases(&self) -> &Leases {
        &self.leases
    }

    fn leases_mut(&mut self) -> &mut Leases {
        &mut self.leases
    }

    fn pause(&mut self) {
        Access::pause(&mut **self);
    }
}
