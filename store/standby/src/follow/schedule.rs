//! Paces the tasks that cost the source more as it grows: leases, users and hashes.

use std::convert::Infallible;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use kijabi_store_client::Connection;

use super::leases::{self, Scope};
use super::{POLL_INTERVAL, users, verify};
use crate::error::Error;
use crate::leader::{Leader, Task};
use crate::notes;

/// The least pause between two runs of a task, in seconds and as a multiple of its duration. The
/// multiple bounds its share of one of the source's cores.
type Pace = (u64, u32);
const LEASES: Pace = (5, 20);
const USERS: Pace = (5, 20);
/// etcd 3.4 sends a snapshot each time.
const USERS_UNTOLD: Pace = (30, 100);
const HASHES: Pace = (30, 100);
/// After a comparison that failed or told nothing.
const HASHES_AGAIN: Pace = (2, 50);
/// After another failure, whose duration is often a timeout.
const AGAIN: Pace = (5, 2);
pub(super) const SEED_AGAIN: Pace = (0, 2);

/// When a task may run again.
#[derive(Clone, Copy, Default)]
pub(super) struct Due(Option<Instant>);

impl Due {
    pub(super) fn after(took: Duration, (seconds, multiple): Pace) -> Self {
        Self(Some(clock::now() + Duration::from_secs(seconds).max(took * multiple)))
    }

    fn is_now(self) -> bool {
        self.0.is_none_or(|due| due <= clock::now())
    }

    pub(super) async fn wait(self) {
        tokio::time::sleep_until(self.0.unwrap_or_else(clock::now)).await;
    }
}

/// It outlasts connections, so that a bad network does not make the source repeat its work.
#[derive(Default)]
pub(super) struct Schedule {
    leases: Due,
    users: Due,
    hashes: Due,
    was_verified: bool,
    lacked_users: bool,
}

impl Schedule {
    /// Runs the tasks as they become due. Only a divergence ends it.
    pub(super) async fn run(
        &mut self,
        leader: &Leader,
        link: &Connection,
    ) -> Result<Infallible, Error> {
        let mut ticks = clock::every(POLL_INTERVAL);
        loop {
            ticks.tick().await;
            let _copying = leader.copying.lock().await;
            // A promotion does all of this itself.
            if leader.replica.record().promotion.is_none() {
                let remembered = notes::remember_members(leader, link).await;
                leader.report(Task::Members, remembered.as_ref().err());
                self.copy_leases(leader, link).await;
                self.copy_users(leader, link).await;
                self.verify(leader, link).await?;
            }
        }
    }

    async fn copy_leases(&mut self, leader: &Leader, link: &Connection) {
        let (started, is_due) = (clock::now(), self.leases.is_now());
        let copied =
            leases::copy(leader, link, if is_due { Scope::New } else { Scope::Unknown }).await;
        if is_due {
            self.leases =
                Due::after(started.elapsed(), if copied.is_ok() { LEASES } else { AGAIN });
            leader.report(Task::Leases, copied.as_ref().err());
        }
    }

    async fn copy_users(&mut self, leader: &Leader, link: &Connection) {
        let lacks_users = || notes::read(&leader.replica).lacks_users;
        // A standby that has just closed keeps its clients waiting.
        let has_closed = lacks_users() && !self.lacked_users;
        if !self.users.is_now() && !has_closed {
            return;
        }
        let started = clock::now();
        let copied = users::copy(leader, link).await;
        self.lacked_users = lacks_users();
        let pace = match copied {
            Ok(true) => USERS,
            Ok(false) if !self.lacked_users => USERS_UNTOLD,
            _ => AGAIN,
        };
        self.users = Due::after(started.elapsed(), pace);
        leader.report(Task::Users, copied.as_ref().err());
    }

    async fn verify(&mut self, leader: &Leader, link: &Connection) -> Result<(), Error> {
        let is_verified = || leader.replica.record().verified.is_some();
        // A new seed is compared at once.
        if self.hashes.is_now() || (self.was_verified && !is_verified()) {
            let mut hashing = Duration::ZERO;
            let verified = verify::verify(leader, link, &mut hashing).await;
            self.hashes = Due::after(
                hashing,
                if matches!(verified, Ok(true)) { HASHES } else { HASHES_AGAIN },
            );
            if let Err(error @ Error::Diverged(_)) = verified {
                return Err(error);
            }
            leader.report(Task::Hashes, verified.as_ref().err());
        }
        self.was_verified = is_verified();
        Ok(())
    }
}
