//! Event correlation in bounded memory, after client-go's `EventCorrelator`.
//!
//! Identical events are counted, similar events are aggregated, and all events about one object
//! share a rate limit.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kijabi_common::clock::Instant;
use kijabi_common::rng;

use super::{Entry, EventApi};
use crate::limits;

const COMBINED: &str = "(combined from similar events): ";
// Differs from Kubernetes: client-go remembers a count after its Event has expired.
/// How long the API server keeps an Event after its last write.
const EVENT_TTL: Duration = Duration::from_secs(3_600);

/// What to send.
#[derive(Clone, Debug)]
pub(super) struct Action {
    pub(super) note: Entry,
    /// The Event's name; the same for each repeat.
    pub(super) name: String,
    /// The number of occurrences so far. 1 creates a new Event.
    pub(super) count: i32,
    pub(super) first_at: Timestamp,
    pub(super) last_at: Timestamp,
}

/// A hash of an event's identity, which takes a tenth of the memory. It is keyed with a secret, so
/// collisions cannot be forced.
type Digest = [u64; 2];

struct Sent {
    name: String,
    count: i32,
    first_at: Timestamp,
    last: Instant,
}

struct Similar {
    first: Instant,
    /// Hashes of the distinct messages, until there are too many.
    messages: Vec<u64>,
}

struct TokenBucket {
    left: f64,
    at: Instant,
}

impl TokenBucket {
    /// Without the bucket's limit.
    fn tokens(&self, now: Instant) -> f64 {
        self.left + (now - self.at).as_secs_f64() / limits::EVENT_REFILL.as_secs_f64()
    }
}

/// A map that forgets its oldest entries beyond [`limits::EVENT_MEMORY_MAX`].
struct BoundedMap<V> {
    entries: BTreeMap<Digest, V>,
    order: VecDeque<Digest>,
}

impl<V> BoundedMap<V> {
    fn new() -> Self {
        Self { entries: BTreeMap::new(), order: VecDeque::new() }
    }

    fn entry(&mut self, key: Digest, fresh: impl FnOnce() -> V) -> &mut V {
        if !self.entries.contains_key(&key) {
            if self.order.len() >= limits::EVENT_MEMORY_MAX
                && let Some(oldest) = self.order.pop_front()
            {
                self.entries.remove(&oldest);
            }
            self.order.push_back(key);
        }
        self.entries.entry(key).or_insert_with(fresh)
    }

    fn retain(&mut self, is_needed: impl Fn(&V) -> bool) {
        self.entries.retain(|_, value| is_needed(value));
        self.order.retain(|key| self.entries.contains_key(key));
        self.order.shrink_to_fit();
    }
}

/// The history of sent events.
pub(super) struct Correlator {
    api: EventApi,
    keys: [RandomState; 2],
    sent: BoundedMap<Sent>,
    similar: BoundedMap<Similar>,
    allowances: BoundedMap<TokenBucket>,
    names: u64,
}

impl Correlator {
    pub(super) fn new(api: EventApi) -> Self {
        Self {
            api,
            keys: Default::default(),
            sent: BoundedMap::new(),
            similar: BoundedMap::new(),
            allowances: BoundedMap::new(),
            // Another component may record an event about the same object in the same millisecond.
            names: rng::below(1_000_000),
        }
    }

    /// What to send for `note`, if anything.
    pub(super) fn correlate(
        &mut self,
        note: Entry,
        now: Instant,
        wall: Timestamp,
    ) -> Option<Action> {
        let about = &note.about;
        let parts = [&about.kind, &about.namespace, &about.name, &about.uid];
        let object =
            self.digest((parts.map(|it| it.as_deref().unwrap_or_default()), note.kind.as_str()));
        let similar = self.digest((object, &note.reason));
        match self.api {
            EventApi::Core => {
                let note = self.aggregate(similar, note, now);
                if !self.allowed(object, now) {
                    return None;
                }
                let detail = Some(&note.message).filter(|it| !it.starts_with(COMBINED));
                let same = self.digest((similar, &note.about.field_path, detail));
                Some(self.count(same, note, now, wall))
            }
            EventApi::Series => {
                // A series keeps its first message, so a changed object begins a new one.
                let detail = (note.action, &about.resource_version);
                let same = self.digest((similar, &about.field_path, detail));
                let action = self.count(same, note, now, wall);
                // Differs from Kubernetes: a series is written at 2 and then at each power of two,
                // not once and again when it ends, so that its count is never far behind.
                (action.count as u32).is_power_of_two().then_some(action)
            }
        }
    }

    /// Forgets what no later event depends on. Returns whether anything is left.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let window = match self.api {
            EventApi::Core => EVENT_TTL,
            EventApi::Series => limits::EVENT_SERIES_WINDOW,
        };
        self.sent.retain(|it| now - it.last <= window);
        self.similar.retain(|it| now - it.first <= limits::EVENT_SIMILAR_WINDOW);
        self.allowances.retain(|it| it.tokens(now) < f64::from(limits::EVENT_BURST_MAX));
        self.sent.order.len() + self.similar.order.len() + self.allowances.order.len() > 0
    }

    fn digest(&self, parts: impl Hash) -> Digest {
        self.keys.each_ref().map(|key| key.hash_one(&parts))
    }

    /// Aggregates many events that differ only in their message or field path.
    fn aggregate(&mut self, key: Digest, mut note: Entry, now: Instant) -> Entry {
        let similar = self.similar.entry(key, || Similar { first: now, messages: Vec::new() });
        if now - similar.first > limits::EVENT_SIMILAR_WINDOW {
            *similar = Similar { first: now, messages: Vec::new() };
        }
        let hash = self.keys[0].hash_one(&note.message);
        if similar.messages.len() <= limits::EVENT_SIMILAR_MAX && !similar.messages.contains(&hash)
        {
            similar.messages.push(hash);
        }
        if similar.messages.len() > limits::EVENT_SIMILAR_MAX {
            note.message = format!("{COMBINED}{}", note.message);
        }
        note
    }

    /// A token bucket of [`limits::EVENT_BURST_MAX`] for each object, refilled slowly.
    fn allowed(&mut self, object: Digest, now: Instant) -> bool {
        let burst = f64::from(limits::EVENT_BURST_MAX);
        let allowance = self.allowances.entry(object, || TokenBucket { left: burst, at: now });
        allowance.left = allowance.tokens(now).min(burst);
        allowance.at = now;
        if allowance.left < 1.0 {
            return false;
        }
        allowance.left -= 1.0;
        true
    }

    fn count(&mut self, same: Digest, note: Entry, now: Instant, wall: Timestamp) -> Action {
        self.names += 1;
        let nanos = wall.as_nanosecond() as u64 + self.names % 1_000_000;
        let name = event_name(note.about.name.as_deref().unwrap_or_default(), nanos);
        let fresh = || Sent { name: name.clone(), count: 0, first_at: wall, last: now };
        let sent = self.sent.entry(same, fresh);
        if self.api == EventApi::Series && now - sent.last > limits::EVENT_SERIES_WINDOW {
            *sent = Sent { name, count: 0, first_at: wall, last: now };
        }
        sent.count = sent.count.saturating_add(1);
        sent.last = now;
        Action {
            name: sent.name.clone(),
            count: sent.count,
            first_at: sent.first_at,
            last_at: wall,
            note,
        }
    }
}

/// `<object>.<hex time>`, with the object's name truncated to keep the result valid.
fn event_name(object: &str, nanos: u64) -> String {
    const NAME_BYTES_MAX: usize = 253;
    let suffix = format!(".{nanos:x}");
    let cut = object.len().min(NAME_BYTES_MAX - suffix.len());
    format!("{}{suffix}", object.get(..cut).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::EventType;
    use k8s_openapi::api::core::v1::ObjectReference;

    fn note(object: &str, message: &str) -> Entry {
        Entry {
            about: ObjectReference { name: Some(object.to_owned()), ..Default::default() },
            kind: EventType::Normal,
            reason: "Tested".into(),
            action: "Testing",
            message: message.to_owned(),
        }
    }

    fn run(api: EventApi, notes: &[(&str, &str, u64)]) -> Vec<String> {
        let mut correlator = Correlator::new(api);
        let start = kijabi_common::clock::now();
        notes
            .iter()
            .map(|(object, message, second)| {
                let now = start + Duration::from_secs(*second);
                correlator.expire(now);
                match correlator.correlate(note(object, message), now, Timestamp::UNIX_EPOCH) {
                    Some(action) => format!("{} x{}", action.note.message, action.count),
                    None => "-".to_owned(),
                }
            })
            .collect()
    }

    #[tokio::test]
    async fn repeats_are_counted() {
        let sent = run(EventApi::Core, &[("p", "a", 0), ("p", "b", 1), ("p", "a", 2)]);
        assert_eq!(sent, ["a x1", "b x1", "a x2"]);
    }

    #[tokio::test]
    async fn containers_with_the_same_message_have_events_of_their_own() {
        let mut correlator = Correlator::new(EventApi::Core);
        for container in 0..12 {
            let mut note = note("p", "started");
            note.about.field_path = Some(format!("spec.containers{{c{container}}}"));
            let now = kijabi_common::clock::now();
            let action = correlator.correlate(note, now, Timestamp::UNIX_EPOCH).unwrap();
            assert_eq!((action.note.message.as_str(), action.count), ("started", 1));
        }
    }

    #[tokio::test]
    async fn an_eleventh_similar_message_is_combined() {
        let messages: Vec<String> = (0..12).map(|number| format!("m{number}")).collect();
        let notes: Vec<_> = messages.iter().map(|message| ("p", message.as_str(), 0)).collect();
        let sent = run(EventApi::Core, &notes);
        assert_eq!(sent[9], "m9 x1");
        assert_eq!(sent[10], "(combined from similar events): m10 x1");
        assert_eq!(sent[11], "(combined from similar events): m11 x2");
    }

    #[tokio::test]
    async fn a_burst_about_one_object_is_cut_and_another_object_is_not_touched() {
        let mut notes = vec![("p", "a", 0); 27];
        notes.push(("q", "a", 0));
        notes.push(("p", "a", 301));
        let sent = run(EventApi::Core, &notes);
        assert_eq!(sent[24], "a x25");
        assert_eq!(sent[25..], ["-", "-", "a x1", "a x26"]);
    }

    #[tokio::test]
    async fn a_series_is_written_at_powers_of_two_and_starts_anew_after_its_window() {
        let notes = [("p", "a", 0), ("p", "b", 1), ("p", "c", 2), ("p", "d", 3), ("p", "e", 900)];
        assert_eq!(run(EventApi::Series, &notes), ["a x1", "b x2", "-", "d x4", "e x1"]);
    }

    #[test]
    fn nothing_is_remembered_once_the_events_have_expired() {
        for (api, seconds) in [(EventApi::Core, 3_600), (EventApi::Series, 360)] {
            let (mut correlator, start) = (Correlator::new(api), kijabi_common::clock::now());
            correlator.correlate(note("p", "a"), start, Timestamp::UNIX_EPOCH);
            assert!(correlator.expire(start + Duration::from_secs(seconds)));
            assert!(!correlator.expire(start + Duration::from_secs(seconds + 1)));
        }
    }

    #[test]
    fn components_choose_different_names_in_the_same_millisecond() {
        let name = |()| {
            let (mut correlator, now) =
                (Correlator::new(EventApi::Core), kijabi_common::clock::now());
            correlator.correlate(note("a", "m"), now, Timestamp::UNIX_EPOCH).unwrap().name
        };
        let names = [(); 4].map(name);
        assert!(names.iter().any(|name| *name != names[0]), "{names:?}");
    }

    #[test]
    fn names_stay_valid() {
        assert_eq!(event_name("web", 0xabc), "web.abc");
        assert_eq!(event_name(&"x".repeat(300), 1).len(), 253);
    }
}
