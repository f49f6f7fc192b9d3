//! Recent readings of history. Streams that resume on the same keys read and encode them once.

use std::collections::VecDeque;
use std::sync::Arc;

use super::encoded::Encoded;
use super::ring;

/// Bytes of the rounds that are kept, and their number.
const BYTES_MAX: usize = 16 << 20;
const ROUNDS_MAX: usize = 256;

/// What one round of catching up read.
#[derive(Debug)]
pub(crate) struct Round {
    /// The events by revision.
    pub(crate) revisions: Vec<Arc<Encoded>>,
    /// The first revision that was not read.
    pub(crate) next: i64,
    /// Watchers that want something below this have lost it.
    pub(crate) compacted: i64,
}

/// SHA-256 of what was read: the key ranges, and whether with previous values.
pub(crate) type Subject = [u8; 32];

#[derive(Debug, Default)]
pub(crate) struct Rounds {
    kept: VecDeque<Kept>,
    bytes: usize,
}

#[derive(Debug)]
struct Kept {
    subject: Subject,
    from: i64,
    round: Arc<Round>,
    bytes: usize,
}

impl Rounds {
    /// A round that includes the revision `from` and that no compaction has outdated.
    pub(crate) fn find(&self, subject: &Subject, from: i64, compacted: i64) -> Option<Arc<Round>> {
        let found = self.kept.iter().rfind(|kept| {
            (kept.from..kept.round.next).contains(&from)
                && kept.round.compacted == compacted
                && kept.subject == *subject
        });
        found.map(|kept| Arc::clone(&kept.round))
    }

    pub(crate) fn keep(&mut self, subject: Subject, from: i64, round: Arc<Round>) {
        let bytes = round.revisions.iter().map(|revision| ring::bytes(revision)).sum();
        // Unread values keep the state open.
        if bytes > BYTES_MAX || round.revisions.iter().any(|it| it.has_unread()) {
            return;
        }
        self.bytes += bytes;
        self.kept.push_back(Kept { subject, from, round, bytes });
        while (self.bytes > BYTES_MAX || self.kept.len() > ROUNDS_MAX)
            && let Some(oldest) = self.kept.pop_front()
        {
            self.bytes -= oldest.bytes;
        }
    }
}
