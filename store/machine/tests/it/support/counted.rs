//! A state machine whose reads of the backend are counted.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use kijabi_machine::state::{MemoryState, StateError, StateReader, StateView, Table, VisitPair};
use kijabi_machine::{Applied, Machine, Settings};
use kijabi_proto::command::command::Request;
use kijabi_proto::command::{Batch, Command};

pub(crate) const CACHE_BYTES: usize = 8 << 20;

/// A backend that counts the bytes read from it.
#[derive(Default)]
pub(crate) struct Counting {
    pub(crate) state: MemoryState,
    read: AtomicUsize,
}

impl StateView for Counting {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        let value = self.state.get(table, key)?;
        self.read.fetch_add(value.as_ref().map_or(0, Bytes::len), Ordering::Relaxed);
        Ok(value)
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        self.state.scan(table, from, to, visit)
    }
}

impl StateReader for Counting {
    fn with_view(&self, read: &mut dyn FnMut(&dyn StateView)) {
        read(self);
    }

    fn cache_bytes_max(&self) -> usize {
        CACHE_BYTES
    }
}

pub(crate) struct Fixture {
    pub(crate) state: Arc<Counting>,
    pub(crate) machine: Machine,
    index: u64,
}

impl Fixture {
    pub(crate) fn empty() -> Self {
        let state = Arc::new(Counting::default());
        let machine = Machine::open(Arc::clone(&state) as _, Settings::default()).unwrap();
        Self { state, machine, index: 0 }
    }

    pub(crate) fn apply(&mut self, requests: Vec<Request>) -> Applied {
        self.index += 1;
        let command = |request| Command { request: Some(request), ..Default::default() };
        let batch =
            Batch { commands: requests.into_iter().map(command).collect(), ..Batch::default() };
        let applied = self.machine.apply(0, self.index, 1, &batch).unwrap();
        self.state.state.write(&applied.state);
        applied
    }

    /// The bytes read since the last call.
    pub(crate) fn read_bytes(&self) -> usize {
        self.state.read.swap(0, Ordering::Relaxed)
    }
}
