//! The scheduling queue: active pods, pods in backoff, and unschedulable pods that wait for an
//! event.
//!
//! A pod could miss an event that arrives during its scheduling attempt. The queue therefore
//! records when each kind of event last occurred, and checks that when the pod is rejected.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::clock::Instant;

use crate::framework::{Plugin, PluginSet};
use crate::limits;
use crate::pod::PodInfo;

/// A cluster event that may make a pod schedulable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// A node was added, or changed in a way that affects scheduling.
    NodeChanged,
    /// A pod was removed from a node.
    PodRemoved,
    /// A pod was assigned to a node.
    PodPlaced,
    /// Namespaces' labels changed.
    NamespaceChanged,
    /// A claim, volume or storage class was added or changed.
    StorageChanged,
    /// A ResourceClaim, ResourceSlice or DeviceClass changed.
    DevicesChanged,
}

const EVENTS: [Event; 6] = [
    Event::NodeChanged,
    Event::PodRemoved,
    Event::PodPlaced,
    Event::NamespaceChanged,
    Event::StorageChanged,
    Event::DevicesChanged,
];

impl Event {
    /// Whether a pod these plugins refused may fit now.
    fn wakes(self, plugins: PluginSet) -> bool {
        use Plugin::{
            InterPodAffinity, NodePorts, NodeResourcesFit, NodeVolumeLimits, PodTopologySpread,
            VolumeBinding, VolumeRestrictions, VolumeZone,
        };
        let any = |wanted: &[Plugin]| wanted.iter().any(|plugin| plugins.contains(*plugin));
        wakes_always(plugins)
            || match self {
                Self::NodeChanged => true,
                Self::PodRemoved => any(&[
                    NodeResourcesFit,
                    NodePorts,
                    VolumeRestrictions,
                    NodeVolumeLimits,
                    PodTopologySpread,
                    InterPodAffinity,
                ]),
                Self::PodPlaced => any(&[PodTopologySpread, InterPodAffinity]),
                Self::NamespaceChanged => any(&[InterPodAffinity]),
                Self::DevicesChanged => any(&[Plugin::DynamicResources]),
                Self::StorageChanged => {
                    any(&[VolumeBinding, VolumeRestrictions, NodeVolumeLimits, VolumeZone])
                }
            }
    }
}

/// Whether nothing is known about what would help a pod that these plugins refused.
fn wakes_always(plugins: PluginSet) -> bool {
    plugins.is_empty() || plugins.contains(Plugin::Extender)
}

/// The wait between attempts for one pod, which doubles from `initial` to `max`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    pub(crate) initial: Duration,
    pub(crate) max: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { initial: limits::POD_BACKOFF_MIN, max: limits::POD_BACKOFF_MAX }
    }
}

impl Backoff {
    fn after(self, attempts: u32) -> Duration {
        let waits = kijabi_common::backoff::Backoff { min: self.initial, max: self.max };
        waits.exact(attempts.saturating_sub(1))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SubQueue {
    Active(u64),
    Backoff(Instant),
    /// Unschedulable since this time, and waiting for an event.
    Waiting(Instant),
    /// Held back by its scheduling gates.
    Gated,
    /// In a scheduling attempt that began at this event number.
    InFlight(u64),
}

/// One scheduling attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    /// From 1.
    pub(crate) number: u32,
    pub(crate) began: Instant,
    pub(crate) first_began: Instant,
}

struct Entry {
    pod: Arc<PodInfo>,
    attempts: u32,
    first_tried: Option<Instant>,
    refused_by: PluginSet,
    place: SubQueue,
    changed_in_flight: bool,
}

/// The scheduling queue. Each pod is in it once, which bounds its size.
#[derive(Default)]
pub(crate) struct Queue {
    entries: BTreeMap<String, Entry>,
    active: BTreeSet<(Reverse<i32>, u64, String)>,
    backoff: BTreeSet<(Instant, String)>,
    /// Grouped by the plugins that rejected them, so that an event skips the groups it cannot help.
    waiting: BTreeMap<PluginSet, BTreeSet<(Instant, String)>>,
    pub(crate) delays: Backoff,
    sequence: u64,
    happened: u64,
    last_happened: [u64; EVENTS.len()],
}

impl Queue {
    /// Adds or updates a pending pod. `changed` says whether the update can affect scheduling.
    pub(crate) fn upsert(&mut self, pod: Arc<PodInfo>, changed: bool) {
        let uid = pod.uid.clone();
        let gated = pod.gated;
        let Some(known) = self.entries.get_mut(&uid) else {
            let entry = Entry {
                pod,
                attempts: 0,
                first_tried: None,
                changed_in_flight: false,
                refused_by: PluginSet::default(),
                place: if gated { SubQueue::Gated } else { SubQueue::InFlight(0) },
            };
            self.entries.insert(uid.clone(), entry);
            if !gated {
                self.make_active(&uid);
            }
            return;
        };
        let reorder = known.pod.priority != pod.priority;
        known.pod = pod;
        match known.place {
            SubQueue::Gated if !gated => self.make_active(&uid),
            SubQueue::Waiting(_) | SubQueue::Backoff(_) if changed => self.make_active(&uid),
            SubQueue::Active(_) if reorder => self.make_active(&uid),
            // The running attempt has not seen the change.
            SubQueue::InFlight(_) if changed => known.changed_in_flight = true,
            _ => {}
        }
    }

    /// Removes a deleted or bound pod.
    pub(crate) fn remove(&mut self, uid: &str) {
        self.dequeue(uid);
        self.entries.remove(uid);
    }

    #[cfg(test)]
    pub(crate) fn pop(&mut self, now: Instant) -> Option<Arc<PodInfo>> {
        self.attempt(now).map(|(pod, _)| pod)
    }

    /// The next pod to place, if one is due. [`Self::remove`] or a refusal must follow.
    pub(crate) fn attempt(&mut self, now: Instant) -> Option<(Arc<PodInfo>, Attempt)> {
        self.promote(now);
        let (_, _, uid) = self.active.pop_first()?;
        let entry = self.entries.get_mut(&uid)?;
        entry.attempts += 1;
        entry.place = SubQueue::InFlight(self.happened);
        let first_began = *entry.first_tried.get_or_insert(now);
        Some((entry.pod.clone(), Attempt { number: entry.attempts, began: now, first_began }))
    }

    /// Whether the pod is still to be placed.
    pub(crate) fn has(&self, uid: &str) -> bool {
        self.entries.contains_key(uid)
    }

    /// Requeues an unschedulable pod. It waits for an event, or only for its backoff if one arrived
    /// during the attempt.
    pub(crate) fn refused(&mut self, uid: &str, by: PluginSet, now: Instant) {
        let Some(entry) = self.entries.get_mut(uid) else { return };
        let SubQueue::InFlight(since) = entry.place else { return };
        entry.refused_by = by;
        let missed = EVENTS
            .iter()
            .any(|event| self.last_happened[*event as usize] > since && event.wakes(by));
        if std::mem::take(&mut entry.changed_in_flight) || missed {
            self.back_off(uid, now);
        } else {
            entry.place = SubQueue::Waiting(now);
            self.waiting.entry(by).or_default().insert((now, uid.to_owned()));
        }
    }

    /// Requeues a pod with backoff after an error.
    pub(crate) fn failed(&mut self, uid: &str, now: Instant) {
        if self.entries.contains_key(uid) {
            self.back_off(uid, now);
        }
    }

    /// Requeues a pod with backoff if it waits for an event.
    pub(crate) fn stop_waiting(&mut self, uid: &str, now: Instant) {
        if self.entries.get(uid).is_some_and(|it| matches!(it.place, SubQueue::Waiting(_))) {
            self.back_off(uid, now);
        }
    }

    /// Requeues the pods that `event` may help, subject to their backoff.
    pub(crate) fn notice(&mut self, event: Event, now: Instant) {
        self.notice_if(event, now, |_, _| true);
    }

    /// Like `notice`, but only for pods that the queueing `hint` accepts, given their rejecting
    /// plugins.
    pub(crate) fn notice_if(
        &mut self,
        event: Event,
        now: Instant,
        mut hint: impl FnMut(&PodInfo, PluginSet) -> bool,
    ) {
        self.happened += 1;
        self.last_happened[event as usize] = self.happened;
        let mut woken = Vec::new();
        for (by, group) in self.waiting.iter().filter(|(by, _)| event.wakes(**by)) {
            for (since, uid) in group {
                if let Some(entry) = self.entries.get(uid)
                    && (wakes_always(*by) || hint(&entry.pod, *by))
                {
                    woken.push((uid.clone(), *since + self.delays.after(entry.attempts)));
                }
            }
        }
        for (uid, due) in woken {
            self.move_to(&uid, due, now);
        }
    }

    /// When [`Self::pop`] may next have something, if nothing happens before.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        let backoff = self.backoff.first().map(|(due, _)| *due);
        self.longest_waiting()
            .map(|(since, _)| *since + limits::UNSCHEDULABLE_MAX)
            .into_iter()
            .chain(backoff)
            .min()
    }

    fn longest_waiting(&self) -> Option<&(Instant, String)> {
        self.waiting.values().filter_map(BTreeSet::first).min()
    }

    /// Pods due now, in backoff, and waiting for an event.
    pub(crate) fn lengths(&self) -> (usize, usize, usize) {
        (self.active.len(), self.backoff.len(), self.waiting.values().map(BTreeSet::len).sum())
    }

    fn promote(&mut self, now: Instant) {
        while let Some((due, uid)) = self.backoff.first().cloned()
            && due <= now
        {
            self.make_active(&uid);
        }
        while let Some((since, uid)) = self.longest_waiting().cloned()
            && since + limits::UNSCHEDULABLE_MAX <= now
        {
            self.make_active(&uid);
        }
    }

    fn back_off(&mut self, uid: &str, now: Instant) {
        let wait =
            self.entries.get(uid).map_or(Duration::ZERO, |entry| self.delays.after(entry.attempts));
        self.move_to(uid, now + wait, now);
    }

    fn move_to(&mut self, uid: &str, due: Instant, now: Instant) {
        if due <= now {
            return self.make_active(uid);
        }
        self.dequeue(uid);
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.place = SubQueue::Backoff(due);
            self.backoff.insert((due, uid.to_owned()));
        }
    }

    fn make_active(&mut self, uid: &str) {
        self.dequeue(uid);
        let Some(entry) = self.entries.get_mut(uid) else { return };
        self.sequence += 1;
        entry.place = SubQueue::Active(self.sequence);
        self.active.insert((Reverse(entry.pod.priority), self.sequence, uid.to_owned()));
    }

    /// Removes the pod from its sub-queue, but keeps its entry.
    fn dequeue(&mut self, uid: &str) {
        let Some(entry) = self.entries.get(uid) else { return };
        match entry.place {
            SubQueue::Active(sequence) => {
                // The pod's priority may have changed since it was queued.
                if !self.active.remove(&(Reverse(entry.pod.priority), sequence, uid.to_owned())) {
                    self.active.retain(|(_, _, other)| other != uid);
                }
            }
            SubQueue::Backoff(due) => {
                self.backoff.remove(&(due, uid.to_owned()));
            }
            SubQueue::Waiting(since) => {
                if let Some(group) = self.waiting.get_mut(&entry.refused_by) {
                    group.remove(&(since, uid.to_owned()));
                }
            }
            SubQueue::Gated | SubQueue::InFlight(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::pod;
    use kijabi_common::clock;
    use serde_json::json;

    struct Timeline {
        queue: Queue,
        start: Instant,
    }

    impl Timeline {
        fn new(pods: &[(&str, i32)]) -> Self {
            let mut queue = Queue::default();
            for (name, priority) in pods {
                queue.upsert(pod(name, json!({ "priority": priority })), true);
            }
            Self { queue, start: clock::now() }
        }

        fn at(&self, millis: u64) -> Instant {
            self.start + Duration::from_millis(millis)
        }

        fn pop(&mut self, millis: u64) -> String {
            let now = self.at(millis);
            self.queue.pop(now).map_or("-".to_owned(), |pod| pod.key.name.clone())
        }

        fn refuse(&mut self, name: &str, by: Plugin, millis: u64) {
            let mut plugins = PluginSet::default();
            plugins.insert(by);
            let now = self.at(millis);
            self.queue.refused(&format!("uid-{name}"), plugins, now);
        }

        fn notice(&mut self, event: Event, millis: u64) {
            let now = self.at(millis);
            self.queue.notice(event, now);
        }
    }

    #[test]
    fn priority_first_then_the_order_of_arrival() {
        let mut line = Timeline::new(&[("a", 0), ("b", 10), ("c", 0), ("d", 10)]);
        let popped: Vec<String> = (0..5).map(|_| line.pop(0)).collect();
        assert_eq!(popped, ["b", "d", "a", "c", "-"]);
    }

    #[test]
    fn an_unschedulable_pod_waits_for_an_event_of_the_rejecting_plugin() {
        let mut line = Timeline::new(&[("p", 0)]);
        assert_eq!(line.pop(0), "p");
        line.refuse("p", Plugin::TaintToleration, 0);
        line.notice(Event::PodRemoved, 2_000);
        assert_eq!(line.pop(2_000), "-", "room does not help against a taint");
        line.notice(Event::NodeChanged, 3_000);
        assert_eq!(line.pop(3_000), "p");
    }

    #[test]
    fn an_event_during_the_attempt_is_not_lost() {
        let mut line = Timeline::new(&[("p", 0)]);
        line.pop(0);
        line.notice(Event::PodRemoved, 1);
        line.refuse("p", Plugin::NodeResourcesFit, 2);
        assert_eq!(line.pop(3), "-", "it still waits out its backoff");
        assert_eq!(line.pop(1_002), "p");
    }

    #[test]
    fn the_backoff_doubles_to_its_bound() {
        let mut line = Timeline::new(&[("p", 0)]);
        let mut now = 0;
        let mut waits = Vec::new();
        for _ in 0..6 {
            assert_eq!(line.pop(now), "p");
            let at = line.at(now);
            line.queue.failed("uid-p", at);
            let due = line.queue.next_due().unwrap();
            waits.push((due - at).as_secs());
            now = (due - line.start).as_millis() as u64;
        }
        assert_eq!(waits, [1, 2, 4, 8, 10, 10]);
    }

    #[test]
    fn nobody_waits_for_an_event_longer_than_five_minutes() {
        let mut line = Timeline::new(&[("p", 0)]);
        line.pop(0);
        line.refuse("p", Plugin::NodeAffinity, 0);
        assert_eq!(line.pop(299_999), "-");
        assert_eq!(line.queue.next_due(), Some(line.at(300_000)));
        assert_eq!(line.pop(300_000), "p");
    }

    #[test]
    fn gates_hold_a_pod_back_until_they_are_gone() {
        let mut line = Timeline::new(&[]);
        line.queue.upsert(pod("p", json!({"schedulingGates": [{"name": "wait"}]})), true);
        line.notice(Event::NodeChanged, 0);
        assert_eq!(line.pop(0), "-");
        line.queue.upsert(pod("p", json!({})), true);
        assert_eq!(line.pop(0), "p");
    }

    #[test]
    fn a_pod_deleted_during_the_attempt_does_not_come_back() {
        let mut line = Timeline::new(&[("p", 0)]);
        line.pop(0);
        line.queue.remove("uid-p");
        line.refuse("p", Plugin::NodePorts, 0);
        assert_eq!((line.pop(400_000), line.queue.lengths()), ("-".to_owned(), (0, 0, 0)));
    }

    #[test]
    fn a_changed_priority_moves_a_pod_without_doubling_it() {
        let mut line = Timeline::new(&[("a", 0), ("b", 0)]);
        line.queue.upsert(pod("b", json!({"priority": 5})), true);
        let popped: Vec<String> = (0..3).map(|_| line.pop(0)).collect();
        assert_eq!(popped, ["b", "a", "-"]);
    }
}
