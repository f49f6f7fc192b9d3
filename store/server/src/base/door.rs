//! Keeps out of a standby whomever its source would refuse, where the copied users cannot do that.
//!
//! A store that is no standby pays one atomic load for each request.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use kijabi_machine::Machine;
use kijabi_proto::standby::Role;
use parking_lot::Mutex;

/// What a source asks of its clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Demands {
    /// A client certificate, or access to its Unix socket.
    pub certificate: bool,
    /// A login.
    pub login: bool,
}

/// What a client's connection proves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proof {
    Nothing,
    Certificate,
    /// It came through a Unix socket, which only the owner of the data can open.
    Ownership,
}

/// Why a client is kept out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Closure {
    #[error(
        "this standby's source admits only some clients, so the standby serves only a unix:// \
         listener, or an https:// one with --trusted-ca-file"
    )]
    NoCertificate,
    #[error(
        "the source demands a login, and its users have not been copied, which needs \
         --standby-user or a certificate with the role root. Until then this store serves only a \
         unix:// listener; after a forced promotion, run `auth enable` there"
    )]
    NoUsers,
    #[error(
        "the source's users have changed, and until they are copied this standby serves only a \
         unix:// listener: see `standby status`"
    )]
    OldUsers,
}

#[derive(Default)]
pub(crate) struct Door {
    is_watched: AtomicBool,
    /// Counts the changes of who is admitted.
    changes: AtomicU64,
    state: Mutex<State>,
}

#[derive(Clone, Copy, Default)]
struct State {
    is_standby: bool,
    is_seeded: bool,
    /// The revision of the copy's users, if it has auth enabled.
    auth: Option<u64>,
    /// From the replicated notes.
    is_guarded: bool,
    lacks_users: bool,
    /// What this member has found out itself, so that it needs no leader to close.
    seen: Demands,
}

impl State {
    fn needs_certificate(&self) -> bool {
        self.is_standby && (self.is_guarded || self.seen.certificate)
    }

    fn needs_users(&self) -> bool {
        let is_exposed = self.is_standby && self.is_seeded && self.auth.is_none();
        self.lacks_users || (is_exposed && self.seen.login)
    }

    fn rules(&self) -> (bool, bool, Option<u64>) {
        (self.needs_certificate(), self.needs_users(), self.auth)
    }
}

impl Door {
    pub(crate) fn new(machine: &Machine) -> Self {
        let door = Self::default();
        door.set(machine);
        door
    }

    /// Called under the machine's lock, so that no later revision is seen under the earlier rules.
    pub(crate) fn set(&self, machine: &Machine) {
        let Some(record) = machine.standby() else { return };
        let notes = machine.source_notes();
        let is_standby = record.role() == Role::Standby;
        let is_watched = is_standby || notes.is_some();
        if !is_watched && !self.is_watched() {
            return;
        }
        self.change(|state| {
            *state = State {
                is_standby,
                is_seeded: record.cluster_id != 0,
                auth: machine.auth().enabled().then(|| machine.auth().revision()),
                is_guarded: notes.is_some_and(|it| it.is_guarded),
                lacks_users: notes.is_some_and(|it| it.lacks_users),
                seen: state.seen,
            };
        });
        self.is_watched.store(is_watched, SeqCst);
    }

    pub(crate) fn seen(&self) -> Demands {
        self.state.lock().seen
    }

    pub(crate) fn set_seen(&self, seen: Demands) {
        self.change(|state| state.seen = seen);
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        let before = state.rules();
        change(&mut state);
        if state.is_standby && state.rules() != before {
            self.changes.fetch_add(1, SeqCst);
        }
    }

    /// Whether it may ever be closed.
    pub(crate) fn is_watched(&self) -> bool {
        self.is_watched.load(SeqCst)
    }

    /// A client that was admitted at an earlier count has to ask again.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(SeqCst)
    }

    /// Why a client with this proof is kept out now, if it is.
    pub(crate) fn closure(&self, proof: Proof) -> Option<Closure> {
        let state = *self.state.lock();
        match proof {
            Proof::Ownership => None,
            Proof::Nothing if state.needs_certificate() => Some(Closure::NoCertificate),
            _ if !state.needs_users() => None,
            _ if state.auth.is_some() => Some(Closure::OldUsers),
            _ => Some(Closure::NoUsers),
        }
    }
}
