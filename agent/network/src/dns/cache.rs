//! Caches upstream responses for their TTL, up to 30 seconds. Its size is bounded by two
//! generations: the old one is dropped when the new one is full.

use std::collections::HashMap;

use hickory_proto::op::Message;

use super::decode::decode;
use crate::limits::{DNS_CACHED_BYTES, DNS_CACHED_MAX, DNS_CACHED_SECONDS};

#[derive(Debug)]
struct Entry {
    answer: Vec<u8>,
    /// Seconds on a monotonic clock.
    since: u64,
    until: u64,
}

/// Responses by their encoded upstream query.
#[derive(Debug, Default)]
pub(super) struct ResponseCache {
    new: HashMap<Vec<u8>, Entry>,
    old: HashMap<Vec<u8>, Entry>,
}

// === impl ResponseCache ===

impl ResponseCache {
    /// An unexpired response, with its remaining TTL.
    pub(super) fn get(&self, question: &[u8], now: u64) -> Option<Message> {
        let entry = self.new.get(question).or_else(|| self.old.get(question))?;
        let mut answer = decode(&entry.answer).filter(|_| entry.until > now)?;
        let age = u32::try_from(now.saturating_sub(entry.since)).unwrap_or(u32::MAX);
        let sections = [&mut answer.answers, &mut answer.authorities, &mut answer.additionals];
        for record in sections.into_iter().flatten() {
            record.ttl = record.ttl.saturating_sub(age);
        }
        Some(answer)
    }

    /// Stores a response if it is cacheable.
    pub(super) fn put(&mut self, question: Vec<u8>, answer: &Message, now: u64) {
        let seconds = answer.all_sections().map(|record| record.ttl).min();
        let bytes = answer.to_vec().ok().filter(|it| it.len() <= DNS_CACHED_BYTES);
        let (Some(seconds @ 1..), Some(bytes), false) = (seconds, bytes, answer.truncation) else {
            return;
        };
        if self.new.len() >= DNS_CACHED_MAX / 2 {
            self.old = std::mem::take(&mut self.new);
        }
        let until = now + u64::from(seconds.min(DNS_CACHED_SECONDS));
        self.new.insert(question, Entry { answer: bytes, since: now, until });
    }
}

#[cfg(test)]
mod tests {
    use super::super::message::{parse_name, tests::resolved};
    use super::*;

    fn put(answers: &mut ResponseCache, name: &str, ttl: u32) -> Vec<u8> {
        answers.put(name.into(), &resolved(&parse_name(name).unwrap(), ttl), 100);
        name.into()
    }

    #[test]
    fn the_cache_honours_ttls_and_is_bounded() {
        let mut answers = ResponseCache::default();
        let short = put(&mut answers, "a.example", 10);
        let long = put(&mut answers, "b.example", 3_600);
        let never = put(&mut answers, "c.example", 0);
        let left = |answers: &ResponseCache, question: &[u8], now| {
            answers.get(question, now).map(|answer| answer.answers[0].ttl)
        };
        assert_eq!(left(&answers, &short, 104), Some(6));
        assert_eq!(left(&answers, &short, 110), None);
        assert_eq!(left(&answers, &long, 129), Some(3_571));
        assert_eq!(left(&answers, &long, 130), None, "longer than anything is kept");
        assert_eq!(left(&answers, &never, 100), None);
        let mut last = Vec::new();
        for number in 0..2 * DNS_CACHED_MAX {
            last = put(&mut answers, &format!("{number}.example"), 60);
        }
        assert!(answers.new.len() + answers.old.len() <= DNS_CACHED_MAX);
        assert!(left(&answers, &last, 100).is_some());
    }
}
