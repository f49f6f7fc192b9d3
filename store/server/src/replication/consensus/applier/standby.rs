//! Applies the entry that replaces a standby's data by a staged snapshot.
//!
//! The new state is built beside the old one, which serves reads meanwhile, and is adopted with the
//! entry applied. After a crash before that, the entry is applied again (APPLY-1).

use std::io;
use std::sync::Arc;

use kijabi_common::tasks;
use kijabi_disk::state::State;
use kijabi_machine::state::{StateError, Table};
use kijabi_machine::{Exclusive, Machine, standby};
use kijabi_proto::standby::command::Change;

use super::{Applier, DecodedEntry, RAFT_APPLIED};
use crate::replication::types::{LogId, encode, to_disk_id};

impl Applier {
    /// The number of staged parts, if this entry installs them.
    pub(super) fn parts_to_install(&self, decoded: &DecodedEntry) -> Option<u64> {
        let change @ Change::Install(install) = decoded.standby.as_deref()? else { return None };
        self.read(|machine| machine.accepts(change)).then_some(install.parts)
    }

    pub(super) async fn install_parts(&self, decoded: DecodedEntry, parts: u64) -> io::Result<()> {
        let (this, log_id) = (self.clone(), decoded.log_id);
        let change = decoded.standby.ok_or_else(|| io::Error::other("no command to install"))?;
        let (state, machine) =
            tasks::blocking(move || this.rebuild(log_id, &change, parts)).await??;
        let meta = Self::meta(&*state)?;
        self.swap_state(state, machine, &meta).await
    }

    fn rebuild(
        &self,
        log_id: LogId,
        change: &Change,
        parts: u64,
    ) -> io::Result<(Arc<State>, Machine)> {
        let (inner, encoded_id) = (&*self.0, encode(&log_id)?);
        let rebuilding = || {
            let state = Arc::new(State::open(&inner.home.stage()?)?);
            standby::rebuild(&self.state().view(), parts, &mut |batch| state.write(batch))?;
            let mut machine = Machine::open(Arc::clone(&state) as _, inner.settings)?;
            let (now_ms, id) = (inner.hooks.now_ms(), (log_id.index, to_disk_id(&log_id).term));
            let mut applied =
                Machine::apply_standby(&mut Exclusive(&mut machine), now_ms, id, change)?;
            applied.state.put(Table::Meta, RAFT_APPLIED, encoded_id);
            state.write(&applied.state)?;
            machine.publish();
            state.flush()?;
            Ok::<_, StateError>((state, machine))
        };
        rebuilding().map_err(io::Error::other)
    }
}
