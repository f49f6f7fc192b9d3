//! Hashes and verifies passwords with bcrypt, with bounded concurrency and queues.
//!
//! bcrypt is slow by design, so it never runs on a thread that serves requests. An unknown user
//! costs as much time as a wrong password.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use kijabi_common::{rng, tasks};
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use tokio::sync::{OnceCell, Semaphore};

use crate::base::error::Error;
use crate::base::limits::{PASSWORD_CHECKS_PER_CONNECTION_MAX, PASSWORD_CHECKS_WAITING_MAX};

/// Go's range of bcrypt costs, and its fallback for a cost outside it.
const COSTS: std::ops::RangeInclusive<u32> = 4..=31;
pub(super) const DEFAULT_COST: u32 = 10;
/// bcrypt's input limit; Go refuses to hash more.
const PASSWORD_BYTES_MAX: usize = 72;
/// A queued request takes one extra permit for each this many bytes.
const BYTES_PER_PERMIT: usize = 8 << 10;

/// The request that a password came with.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestInfo {
    /// Its connection, or 0.
    pub(crate) connection: u64,
    /// The memory that it holds while queued.
    pub(crate) bytes: usize,
}

impl RequestInfo {
    fn permits(self) -> u32 {
        1 + (self.bytes / BYTES_PER_PERMIT) as u32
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
    /// Bounds the logins that may share a check.
    sharing: Semaphore,
    /// Protects those digests against precomputed tables.
    salt: [u8; 16],
    /// The hash to verify against when the user does not exist.
    dummy_hash: Bytes,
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
            dummy_hash: dummy_hash(cost),
        }
    }

    /// Hashes a new password.
    pub(crate) async fn hash(&self, password: String, connection: u64) -> Result<Bytes, Error> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(Error::PasswordTooLong);
        }
        let (cost, mut salt) = (self.cost, [0; 16]);
        rng::fill(&mut salt);
        let hashed = self.run(RequestInfo { connection, bytes: 0 }, move || {
            let parts = bcrypt::hash_with_salt(password, cost, salt);
            // Go's format, so that etcd can read it.
            parts.map(|parts| Bytes::from(parts.format_for_version(bcrypt::Version::TwoA)))
        });
        hashed.await?.map_err(|error| {
            tracing::error!(%error, "a password could not be hashed");
            Error::Stopped
        })
    }

    /// [`Passwords::check`], deduplicated over identical concurrent logins: when its token expires,
    /// clientv3 logs in once for each call. The result is not cached afterwards.
    pub(crate) async fn check_login(
        &self,
        name: &str,
        password: &str,
        hash: Option<Bytes>,
        request: RequestInfo,
    ) -> Result<bool, Error> {
        let check = || self.check(password.to_owned(), hash.clone(), request);
        let Ok(_permit) = self.sharing.try_acquire_many(request.permits()) else {
            return check().await;
        };
        // Include the name, or timing would reveal that two unknown users share a hash.
        let mut digest = Context::new(&SHA256);
        digest.update(&self.salt);
        for part in [name.as_bytes(), hash.as_deref().unwrap_or_default(), password.as_bytes()] {
            digest.update(&part.len().to_le_bytes());
            digest.update(part);
        }
        let key: [u8; 32] = digest.finish().as_ref().try_into().expect("SHA-256 has 32 bytes");
        let result = get_or_create(&self.logins, key, OnceCell::new);
        let result = result.get_or_try_init(check).await.copied();
        self.logins.lock().remove(&key);
        result
    }

    /// Whether `password` matches `hash`. Without a hash it returns `false` after the same time.
    pub(crate) async fn check(
        &self,
        password: String,
        hash: Option<Bytes>,
        request: RequestInfo,
    ) -> Result<bool, Error> {
        let user_exists = hash.is_some();
        let hash = hash.unwrap_or_else(|| self.dummy_hash.clone());
        let checked = self.run(request, move || {
            let Ok(hash) = std::str::from_utf8(&hash) else { return false };
            bcrypt::verify(password, hash).unwrap_or(false)
        });
        Ok(checked.await? && user_exists)
    }

    /// Runs `work` on a blocking thread, queuing for as long as the client waits.
    async fn run<T: Send + 'static>(
        &self,
        request: RequestInfo,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let waiting = self.waiting.try_acquire_many(request.permits());
        // Differs from etcd: its queue is unbounded.
        let waiting = waiting.map_err(|_full| Error::TooManyRequests)?;
        // Each request of the connection holds one reference.
        let queue =
            get_or_create(&self.connections, request.connection, || Semaphore::new(self.threads));
        if Arc::strong_count(&queue) > PASSWORD_CHECKS_PER_CONNECTION_MAX {
            return Err(Error::TooManyRequests);
        }
        let _permit = queue.acquire().await.map_err(|_closed| Error::Stopped)?;
        let running = Arc::clone(&self.running).acquire_owned().await;
        let permit = running.map_err(|_closed| Error::Stopped)?;
        drop(waiting);
        let done = tasks::blocking(move || {
            let done = work();
            // The closure holds the permit, because the caller may be cancelled long before it
            // finishes.
            drop(permit);
            done
        });
        done.await.map_err(|_panicked| Error::Stopped)
    }
}

/// The value that others hold for `key`, or a new one.
fn get_or_create<K: Ord, T>(
    all: &Mutex<BTreeMap<K, Weak<T>>>,
    key: K,
    new: impl FnOnce() -> T,
) -> Arc<T> {
    let mut all = all.lock();
    all.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
        all.retain(|_, value| value.strong_count() > 0);
        let value = Arc::new(new());
        all.insert(key, Arc::downgrade(&value));
        value
    })
}

/// A hash with the configured cost and no known password.
fn dummy_hash(cost: u32) -> Bytes {
    const SALT_AND_HASH: &str = "abcdefghijklmnopqrstuuabcdefghijklmnopqrstuvwxyzABCDC";
    format!("$2a${cost:02}${SALT_AND_HASH}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn password_is_verified_against_its_hash() {
        let passwords = Passwords::new(4);
        let hash = passwords.hash("pw".into(), 0).await.unwrap();
        assert!(hash.starts_with(b"$2a$04$") && hash.len() == 60, "{hash:?}");
        let check = |password: &str, hash: Option<Bytes>| {
            passwords.check(password.to_owned(), hash, RequestInfo::default())
        };
        assert!(check("pw", Some(hash.clone())).await.unwrap());
        assert!(!check("Pw", Some(hash.clone())).await.unwrap());
        assert!(!check("", Some(hash)).await.unwrap());
        assert!(!check("pw", None).await.unwrap());
        // A user whose password was removed, and a hash in an unknown format.
        assert!(!check("", Some(Bytes::new())).await.unwrap());
        assert!(!check("pw", Some("$9$".into())).await.unwrap());
        let go = "$2a$04$WgOuRAr4Cw4dAX8zD4WqNOKMhsKg2wMKfNTFEmDDeO8kcqbUuVxLC";
        assert!(!check("pw", Some(go.into())).await.unwrap());
    }

    /// An unknown user must cost as much as a wrong password, so the dummy hash is well formed and
    /// has the same cost.
    #[test]
    fn dummy_hash_has_the_configured_cost() {
        for cost in [4, 10, 31] {
            let dummy_hash = dummy_hash(cost);
            let text = std::str::from_utf8(&dummy_hash).unwrap();
            let parts: bcrypt::HashParts = text.parse().unwrap();
            assert_eq!(parts.get_cost(), cost);
        }
        let dummy_hash = dummy_hash(4);
        let checked = bcrypt::verify("pw", std::str::from_utf8(&dummy_hash).unwrap());
        assert!(!checked.unwrap());
    }

    #[tokio::test]
    async fn only_equal_logins_share_a_check() {
        let passwords = Passwords::new(4);
        let hash = passwords.hash("pw".into(), 0).await.unwrap();
        let kinds =
            [("pw", Some(hash.clone()), true), ("no", Some(hash), false), ("pw", None, false)];
        let logins = kinds.iter().cycle().take(6 * PASSWORD_CHECKS_PER_CONNECTION_MAX).map(
            async |(password, hash, is_valid)| {
                let result =
                    passwords.check_login("name", password, hash.clone(), RequestInfo::default());
                assert_eq!(result.await.unwrap(), *is_valid);
            },
        );
        futures::future::join_all(logins).await;
        assert!(passwords.logins.lock().is_empty());
    }

    #[tokio::test]
    async fn length_limits_match_go() {
        let passwords = Passwords::new(4);
        assert!(passwords.hash(String::new(), 0).await.is_ok());
        assert!(passwords.hash("x".repeat(72), 0).await.is_ok());
        let long = passwords.hash("x".repeat(73), 0).await;
        assert!(matches!(long, Err(Error::PasswordTooLong)));
        let hash = passwords.hash("pw".into(), 0).await.unwrap();
        let huge = passwords.check("x".repeat(1_000_000), Some(hash), RequestInfo::default()).await;
        assert!(!huge.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn logins_wait_without_a_deadline_and_a_flood_holds_up_only_its_connection() {
        let passwords = Passwords::new(4);
        let busy = passwords.running.acquire_many(passwords.threads as u32).await.unwrap();
        let login = |connection, bytes| {
            let check = passwords.check("pw".into(), None, RequestInfo { connection, bytes });
            Box::pin(tokio::task::unconstrained(check))
        };
        let mut flood: Vec<_> =
            (0..PASSWORD_CHECKS_PER_CONNECTION_MAX).map(|_| login(1, 0)).collect();
        let mut other = login(2, 0);
        for waiting in flood.iter_mut().chain([&mut other]) {
            assert!(futures::poll!(waiting).is_pending());
        }
        for rejected in [login(1, 0), login(3, BYTES_PER_PERMIT * PASSWORD_CHECKS_WAITING_MAX)] {
            assert!(matches!(rejected.await, Err(Error::TooManyRequests)));
        }
        tokio::time::advance(std::time::Duration::from_secs(600)).await;
        drop(busy);
        flood.insert(passwords.threads, other);
        for waiting in flood {
            assert!(!waiting.await.unwrap());
        }
    }
}
