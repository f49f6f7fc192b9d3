//! Passwords: hashed once, checked at each login.
//!
//! Owns: bcrypt, how many run at once and how many may wait. Must not know: users. A newcomer's
//! trap: it is made to be slow, so it never runs on a thread that serves requests, and a login with
//! an unknown name costs as much as one with a wrong password.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use kijabi_base::{rng, tasks};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::{OnceCell, Semaphore};

use crate::error::Error;
use crate::limits::{PASSWORD_CHECKS_OF_CONNECTION_MAX, PASSWORD_CHECKS_WAITING_MAX};

/// Go's limits of the cost, and what it takes instead of one beyond them.
const COSTS: std::ops::RangeInclusive<u32> = 4..=31;
pub(super) const DEFAULT_COST: u32 = 10;
/// What bcrypt looks at; Go refuses to hash more.
const PASSWORD_BYTES_MAX: usize = 72;
/// A request that waits counts once more for so many of its bytes.
const PLACE_BYTES: usize = 8 << 10;

/// The request that a password came with.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Origin {
    /// Its connection, or 0.
    pub(crate) connection: u64,
    /// What it holds in memory while it waits.
    pub(crate) bytes: usize,
}

impl Origin {
    fn places(self) -> u32 {
        1 + (self.bytes / PLACE_BYTES) as u32
    }
}

/// Hashes and checks passwords.
#[derive(Debug)]
pub(crate) struct Passwords {
    cost: u32,
    threads: usize,
    running: Arc<Semaphore>,
    waiting: Semaphore,
    /// A connection's checks queue here first, so that its flood delays others by one turn only.
    connections: Mutex<BTreeMap<u64, Weak<Semaphore>>>,
    /// The logins in progress, by a digest of name, hash and password.
    logins: Mutex<BTreeMap<[u8; 32], Weak<OnceCell<bool>>>>,
    /// Places of logins that may share a check.
    sharing: Semaphore,
    /// Keeps those digests from being compared with a table.
    salt: [u8; 16],
    /// What a password is checked against if there is no such user.
    decoy: Bytes,
}

impl Passwords {
    /// `cost` is bcrypt's: each one more doubles the time.
    pub(crate) fn new(cost: u32) -> Self {
        let cost = if COSTS.contains(&cost) {
            cost
        } else {
            tracing::warn!(cost, default = DEFAULT_COST, "the bcrypt cost is out of range");
            DEFAULT_COST
        };
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let mut salt = [0; 16];
        rng::fill(&mut salt);
        Self {
            cost,
            threads,
            running: Arc::new(Semaphore::new(threads)),
            waiting: Semaphore::new(PASSWORD_CHECKS_WAITING_MAX),
            connections: Mutex::default(),
            logins: Mutex::default(),
            sharing: Semaphore::new(PASSWORD_CHECKS_WAITING_MAX),
            salt,
            decoy: decoy(cost),
        }
    }

    /// Hashes a new password.
    pub(crate) async fn hash(&self, password: String, connection: u64) -> Result<Bytes, Error> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(Error::PasswordTooLong);
        }
        let (cost, mut salt) = (self.cost, [0; 16]);
        rng::fill(&mut salt);
        let hashed = self.run(Origin { connection, bytes: 0 }, move || {
            let parts = bcrypt::hash_with_salt(password, cost, salt);
            // Go's form, so that a member of etcd can read it.
            parts.map(|parts| Bytes::from(parts.format_for_version(bcrypt::Version::TwoA)))
        });
        hashed.await?.map_err(|error| {
            tracing::error!(%error, "a password could not be hashed");
            Error::Stopped
        })
    }

    /// [`Passwords::check`], once for equal logins that are in progress together: when its token runs
    /// out, clientv3 logs in for each of its calls. No verdict outlives them.
    pub(crate) async fn check_login(
        &self,
        name: &str,
        password: &str,
        hash: Option<Bytes>,
        origin: Origin,
    ) -> Result<bool, Error> {
        let check = || self.check(password.to_owned(), hash.clone(), origin);
        let Ok(_place) = self.sharing.try_acquire_many(origin.places()) else {
            return check().await;
        };
        // With the name, or the time would tell that two unknown names have the same hash.
        let parts = [name.as_bytes(), hash.as_deref().unwrap_or_default(), password.as_bytes()];
        let digest = parts.iter().fold(Sha256::new_with_prefix(self.salt), |digest, part| {
            digest.chain_update(part.len().to_le_bytes()).chain_update(part)
        });
        let key = digest.finalize().into();
        let verdict = shared(&self.logins, key, OnceCell::new);
        let verdict = verdict.get_or_try_init(check).await.copied();
        self.logins.lock().remove(&key);
        verdict
    }

    /// Whether `password` is the one that `hash` is of; without a hash it is not, after as long.
    pub(crate) async fn check(
        &self,
        password: String,
        hash: Option<Bytes>,
        origin: Origin,
    ) -> Result<bool, Error> {
        let known = hash.is_some();
        let hash = hash.unwrap_or_else(|| self.decoy.clone());
        let checked = self.run(origin, move || {
            let Ok(hash) = std::str::from_utf8(&hash) else { return false };
            bcrypt::verify(password, hash).unwrap_or(false)
        });
        Ok(checked.await? && known)
    }

    /// Waits for a thread for as long as the client does.
    async fn run<T: Send + 'static>(
        &self,
        origin: Origin,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let waiting = self.waiting.try_acquire_many(origin.places());
        // Differs from etcd: as many as come may wait there.
        let waiting = waiting.map_err(|_full| Error::TooManyRequests)?;
        // Each request of the connection holds one reference.
        let queue = shared(&self.connections, origin.connection, || Semaphore::new(self.threads));
        if Arc::strong_count(&queue) > PASSWORD_CHECKS_OF_CONNECTION_MAX {
            return Err(Error::TooManyRequests);
        }
        let _turn = queue.acquire().await.map_err(|_closed| Error::Stopped)?;
        let running = Arc::clone(&self.running).acquire_owned().await;
        let permit = running.map_err(|_closed| Error::Stopped)?;
        drop(waiting);
        let done = tasks::blocking(move || {
            let done = work();
            // Held by the work itself: who asked may have gone long before it is done.
            drop(permit);
            done
        });
        done.await.map_err(|_panicked| Error::Stopped)
    }
}

/// The value that others hold for `key`, or a new one.
fn shared<K: Ord, T>(all: &Mutex<BTreeMap<K, Weak<T>>>, key: K, new: impl FnOnce() -> T) -> Arc<T> {
    let mut all = all.lock();
    all.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
        all.retain(|_, value| value.strong_count() > 0);
        let value = Arc::new(new());
        all.insert(key, Arc::downgrade(&value));
        value
    })
}

/// A hash that costs as much to check as any made here, and that nobody knows a password for.
fn decoy(cost: u32) -> Bytes {
    const SALT_AND_HASH: &str = "abcdefghijklmnopqrstuuabcdefghijklmnopqrstuvwxyzABCDC";
    format!("$2a${cost:02}${SALT_AND_HASH}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_password_is_known_by_its_hash() {
        let passwords = Passwords::new(4);
        let hash = passwords.hash("pw".into(), 0).await.unwrap();
        assert!(hash.starts_with(b"$2a$04$") && hash.len() == 60, "{hash:?}");
        let check = |password: &str, hash: Option<Bytes>| {
            passwords.check(password.to_owned(), hash, Origin::default())
        };
        assert!(check("pw", Some(hash.clone())).await.unwrap());
        assert!(!check("Pw", Some(hash.clone())).await.unwrap());
        assert!(!check("", Some(hash)).await.unwrap());
        assert!(!check("pw", None).await.unwrap());
        // A user whose password was taken away, and a hash of a form that is not known.
        assert!(!check("", Some(Bytes::new())).await.unwrap());
        assert!(!check("pw", Some("$9$".into())).await.unwrap());
        let go = "$2a$04$WgOuRAr4Cw4dAX8zD4WqNOKMhsKg2wMKfNTFEmDDeO8kcqbUuVxLC";
        assert!(!check("pw", Some(go.into())).await.unwrap());
    }

    /// E15: an unknown name costs what a wrong password costs; the decoy has the same cost and is
    /// as well formed as any hash.
    #[test]
    fn the_decoy_costs_what_a_hash_costs() {
        for cost in [4, 10, 31] {
            let decoy = decoy(cost);
            let text = std::str::from_utf8(&decoy).unwrap();
            let parts: bcrypt::HashParts = text.parse().unwrap();
            assert_eq!(parts.get_cost(), cost);
        }
        let decoy = decoy(4);
        let checked = bcrypt::verify("pw", std::str::from_utf8(&decoy).unwrap());
        assert!(!checked.unwrap());
    }

    #[tokio::test]
    async fn only_equal_logins_share_a_check() {
        let passwords = Passwords::new(4);
        let hash = passwords.hash("pw".into(), 0).await.unwrap();
        let kinds =
            [("pw", Some(hash.clone()), true), ("no", Some(hash), false), ("pw", None, false)];
        let logins = kinds.iter().cycle().take(6 * PASSWORD_CHECKS_OF_CONNECTION_MAX).map(
            async |(password, hash, is_right)| {
                let verdict =
                    passwords.check_login("name", password, hash.clone(), Origin::default());
                assert_eq!(verdict.await.unwrap(), *is_right);
            },
        );
        futures::future::join_all(logins).await;
        assert!(passwords.logins.lock().is_empty());
    }

    #[tokio::test]
    async fn lengths_are_gos() {
        let passwords = Passwords::new(4);
        assert!(passwords.hash(String::new(), 0).await.is_ok());
        assert!(passwords.hash("x".repeat(72), 0).await.is_ok());
        let long = passwords.hash("x".repeat(73), 0).await;
        assert!(matches!(long, Err(Error::PasswordTooLong)));
        let hash = passwords.hash("pw".into(), 0).await.unwrap();
        let huge = passwords.check("x".repeat(1_000_000), Some(hash), Origin::default()).await;
        assert!(!huge.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn logins_wait_without_a_deadline_and_a_flood_holds_up_only_its_connection() {
        let passwords = Passwords::new(4);
        let busy = passwords.running.acquire_many(passwords.threads as u32).await.unwrap();
        let login = |connection, bytes| {
            let check = passwords.check("pw".into(), None, Origin { connection, bytes });
            Box::pin(tokio::task::unconstrained(check))
        };
        let mut flood: Vec<_> =
            (0..PASSWORD_CHECKS_OF_CONNECTION_MAX).map(|_| login(1, 0)).collect();
        let mut other = login(2, 0);
        for waiting in flood.iter_mut().chain([&mut other]) {
            assert!(futures::poll!(waiting).is_pending());
        }
        for refused in [login(1, 0), login(3, PLACE_BYTES * PASSWORD_CHECKS_WAITING_MAX)] {
            assert!(matches!(refused.await, Err(Error::TooManyRequests)));
        }
        tokio::time::advance(std::time::Duration::from_secs(600)).await;
        drop(busy);
        flood.insert(passwords.threads, other);
        for waiting in flood {
            assert!(!waiting.await.unwrap());
        }
    }
}
