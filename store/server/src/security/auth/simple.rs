//! etcd's simple tokens: random strings that every member keeps in memory.
//!
//! The Raft log and this table hold only a digest of the secret, so the data directory or a core
//! dump is not enough to log in.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use kijabi_common::rng;
use parking_lot::RwLock;
use ring::digest::SHA256;

use crate::base::limits::SIMPLE_TOKENS_MAX;

/// Letters of a token's secret part, as in etcd: about 91 bits.
const SECRET_LETTERS: usize = 16;
const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
/// A token's deadline is extended at most this often, since most tokens are in constant use.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

type TokenDigest = [u8; 32];

/// The currently valid tokens.
pub(crate) struct SimpleTokens {
    ttl: Duration,
    table: RwLock<Table>,
}

#[derive(Default)]
struct Table {
    by_digest: BTreeMap<TokenDigest, Token>,
    by_deadline: BTreeSet<(Instant, TokenDigest)>,
}

struct Token {
    user: Arc<str>,
    deadline: Instant,
}

/// A new token's secret part.
pub(crate) fn new_secret() -> String {
    let letter = |_| {
        let index = rng::below(LETTERS.len() as u64) as usize;
        char::from(*LETTERS.get(index).expect("the number is below the count of letters"))
    };
    (0..SECRET_LETTERS).map(letter).collect()
}

// Differs from etcd: its log has the token itself.
/// The digest that represents a secret in the log and in the table.
pub(crate) fn digest(secret: &str) -> TokenDigest {
    let hash = ring::digest::digest(&SHA256, secret.as_bytes());
    hash.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

impl SimpleTokens {
    pub(super) fn new(ttl: Duration) -> Self {
        Self { ttl, table: RwLock::default() }
    }

    /// Adds the token of a login.
    pub(super) fn add(&self, user: &str, digest: &[u8]) {
        let Ok(digest) = TokenDigest::try_from(digest) else { return };
        let now = clock::now();
        let mut table = self.table.write();
        table.expire(now);
        if table.by_digest.len() >= SIMPLE_TOKENS_MAX {
            // Its owner will log in again.
            table.remove_oldest();
        }
        table.insert(digest, Token { user: user.into(), deadline: now + self.ttl });
    }

    /// Returns the user of a valid token, and restarts its TTL.
    pub(crate) fn user(&self, secret: &str) -> Option<Arc<str>> {
        let (digest, now) = (digest(secret), clock::now());
        let deadline = now + self.ttl;
        if let Some(token) = self.table.read().by_digest.get(&digest)
            && deadline < token.deadline + REFRESH_INTERVAL.min(self.ttl / 2)
        {
            return Some(Arc::clone(&token.user));
        }
        let mut table = self.table.write();
        table.expire(now);
        let user = Arc::clone(&table.by_digest.get(&digest)?.user);
        table.remove(&digest);
        table.insert(digest, Token { user: Arc::clone(&user), deadline });
        Some(user)
    }

    /// Invalidates all tokens of one user.
    pub(super) fn invalidate_user(&self, user: &str) {
        let mut table = self.table.write();
        let of_user = table.by_digest.iter().filter(|(_, token)| *token.user == *user);
        let digests: Vec<TokenDigest> = of_user.map(|(digest, _)| *digest).collect();
        for digest in digests {
            table.remove(&digest);
        }
    }

    /// Invalidates all tokens.
    pub(super) fn clear(&self) {
        *self.table.write() = Table::default();
    }
}

impl Table {
    fn insert(&mut self, digest: TokenDigest, token: Token) {
        self.by_deadline.insert((token.deadline, digest));
        self.by_digest.insert(digest, token);
    }

    fn remove(&mut self, digest: &TokenDigest) {
        if let Some(token) = self.by_digest.remove(digest) {
            self.by_deadline.remove(&(token.deadline, *digest));
        }
    }

    fn expire(&mut self, now: Instant) {
        while self.by_deadline.first().is_some_and(|(deadline, _)| *deadline <= now) {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        if let Some((_, digest)) = self.by_deadline.pop_first() {
            self.by_digest.remove(&digest);
        }
    }
}

impl std::fmt::Debug for SimpleTokens {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SimpleTokens").field("ttl", &self.ttl).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_use_extends_a_token() {
        let tokens = SimpleTokens::new(Duration::from_secs(10));
        let secret = new_secret();
        tokens.add("alice", &digest(&secret));
        for _ in 0..5 {
            tokio::time::advance(Duration::from_secs(9)).await;
            assert_eq!(tokens.user(&secret).as_deref(), Some("alice"));
        }
        assert_eq!(tokens.user("another"), None);
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(tokens.user(&secret), None);
        assert!(tokens.table.read().by_digest.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn invalidating_a_user_keeps_other_tokens() {
        let tokens = SimpleTokens::new(Duration::from_secs(10));
        let secrets: Vec<String> = (0..4).map(|_| new_secret()).collect();
        for (index, secret) in secrets.iter().enumerate() {
            tokens.add(if index % 2 == 0 { "alice" } else { "bob" }, &digest(secret));
        }
        tokens.invalidate_user("alice");
        let users: Vec<_> = secrets.iter().map(|secret| tokens.user(secret).is_some()).collect();
        assert_eq!(users, [false, true, false, true]);
        tokens.clear();
        assert!(secrets.iter().all(|secret| tokens.user(secret).is_none()));
    }

    #[tokio::test(start_paused = true)]
    async fn flood_of_logins_evicts_the_oldest_token() {
        let tokens = SimpleTokens::new(Duration::from_secs(10));
        tokens.add("first", &digest("first"));
        tokio::time::advance(Duration::from_secs(1)).await;
        for index in 0..SIMPLE_TOKENS_MAX {
            tokens.add("flood", &digest(&index.to_string()));
        }
        assert_eq!(tokens.user("first"), None);
        assert_eq!(tokens.table.read().by_digest.len(), SIMPLE_TOKENS_MAX);
    }

    #[test]
    fn secrets_are_letters_and_differ() {
        let (a, b) = (new_secret(), new_secret());
        assert_ne!(a, b);
        assert!(a.len() == SECRET_LETTERS && a.bytes().all(|byte| byte.is_ascii_alphabetic()));
    }
}
