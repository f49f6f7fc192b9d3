//! Wakes the owners that a quota refused once it has room for them, in the order of their refusals.
//!
//! A refusal's message says what is missing. Only as many owners are woken at a time as the room
//! would satisfy, and each once for a state of the quotas, because the cache may be behind. Their
//! backoff covers whatever a watch does not show.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ResourceQuota;
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_model::quantity::{Format, Quantity};
use kijabi_model::quota::{Amounts, Quota, sum};
use parking_lot::Mutex;

use crate::caches::Inputs;
use crate::error::Error;
use crate::worker::Reconcile;
use crate::{Context, limits, worker};

/// How long woken owners have to take the room before the next ones are woken.
const TURN: Duration = Duration::from_millis(100);

/// The key of an owner.
pub(crate) trait Namespaced {
    fn namespace(&self) -> &str;
}

impl Namespaced for Key {
    fn namespace(&self) -> &str {
        &self.namespace
    }
}

/// The owners whose last sync was refused by a quota.
#[derive(Default)]
pub(crate) struct Refused {
    /// By namespace. Bounded by the number of owners, since the sync of a deleted one succeeds.
    waiting: Mutex<BTreeMap<String, Vec<Waiter>>>,
    queue: Arc<WorkQueue<String>>,
}

struct Waiter {
    /// The controller's name, and the key.
    owner: (&'static str, String),
    need: Need,
    /// Whether it was woken since the namespace's quotas last changed.
    is_woken: bool,
    wake: Box<dyn Fn() + Send>,
}

/// The room that one quota lacked.
#[derive(Debug, PartialEq)]
struct Need {
    quota: String,
    amounts: Amounts,
}

// === impl Need ===

impl Need {
    /// Reads a refusal by Kubernetes' quota admission, within any other text.
    fn of(message: &str) -> Option<Self> {
        let after = |start, end| message.split_once(start)?.1.split_once(end);
        let (quota, amounts): (_, Option<Amounts>) = if let Some((quota, rest)) =
            after("exceeded quota: ", ", requested: ")
        {
            let each = rest.split_once(", ")?.0.split(',').map(|text| {
                let (name, amount) = text.split_once('=')?;
                Some((name.to_owned(), Quantity::parse(amount).ok()?))
            });
            (quota, each.collect())
        } else if let Some((quota, rest)) = after("status unknown for quota: ", ", resources: ") {
            (quota, rest.split(',').map(|it| Some((it.to_owned(), Quantity::ZERO))).collect())
        } else {
            // No room is enough while these names are limited.
            let (quota, rest) = after("failed quota: ", ": must specify ")?;
            let all = Quantity::from_units(i64::MAX, Format::Decimal);
            let each = rest.split("; ").map(|it| Some((it.split_once(' ')?.0.to_owned(), all)));
            (quota, each.collect())
        };
        Some(Self { quota: quota.to_owned(), amounts: amounts? })
    }

    fn fits(&self, quota: &Quota) -> bool {
        self.amounts.iter().all(|(name, amount)| {
            let Some(hard) = quota.hard.get(name) else { return true };
            quota.used.get(name).is_some_and(|used| used.plus(*amount) <= *hard)
        })
    }
}

// === impl Refused ===

impl Refused {
    /// Puts an owner at the end of the line.
    fn add(&self, namespace: &str, mut waiter: Waiter) {
        let mut all = self.waiting.lock();
        let line = all.entry(namespace.to_owned()).or_default();
        if let Some(at) = line.iter().position(|it| it.owner == waiter.owner) {
            let earlier = line.remove(at);
            waiter.is_woken = earlier.is_woken && earlier.need == waiter.need;
        }
        line.push(waiter);
        // The room may have come since the refusal.
        self.queue.add_after(namespace.to_owned(), TURN);
    }

    fn remove(&self, namespace: &str, owner: impl FnOnce() -> (&'static str, String)) {
        let mut all = self.waiting.lock();
        let Some(line) = all.get_mut(namespace) else { return };
        let owner = owner();
        line.retain(|it| it.owner != owner);
        if line.is_empty() {
            all.remove(namespace);
        }
    }

    fn quota_changed(&self, namespace: String) {
        let mut all = self.waiting.lock();
        let Some(line) = all.get_mut(&namespace) else { return };
        for waiter in line {
            waiter.is_woken = false;
        }
        self.queue.add(namespace);
    }

    /// Wakes those for whom there is room. Returns whether others would fit if these leave it unused.
    fn wake(&self, namespace: &str, quotas: impl FnOnce() -> Vec<Quota>) -> bool {
        let mut all = self.waiting.lock();
        let Some(line) = all.get_mut(namespace) else { return false };
        // Read under the lock, so that no change is forgotten by marking an owner as woken.
        let quotas = quotas();
        let (mut promised, mut has_more) = (quotas.clone(), false);
        for waiter in line.iter_mut().filter(|it| !it.is_woken) {
            if let Some(at) = quotas.iter().position(|it| it.name == waiter.need.quota) {
                if !waiter.need.fits(&promised[at]) {
                    has_more |= waiter.need.fits(&quotas[at]);
                    continue;
                }
                promised[at].used = sum(&promised[at].used, &waiter.need.amounts);
            }
            waiter.is_woken = true;
            (waiter.wake)();
        }
        has_more
    }
}

struct Waker {
    refused: Arc<Refused>,
    quotas: Arc<Cache<ResourceQuota>>,
}

impl Reconcile for Waker {
    type Key = String;
    const NAME: &'static str = "resourcequota-waiters";

    async fn reconcile(&self, namespace: &String) -> Result<Option<Duration>, Error> {
        let parse = |it: &Arc<ResourceQuota>| serde_json::to_value(&**it).ok();
        let quotas = || {
            let cached = self.quotas.in_namespace(namespace);
            cached.iter().filter_map(parse).map(|it| Quota::of(&it)).collect()
        };
        Ok(self.refused.wake(namespace, quotas).then_some(TURN))
    }
}

pub(crate) fn start(context: &Context) {
    let (caches, refused) = (context.inputs(), context.refused.clone());
    let (quotas, queue, to) =
        (caches.of::<ResourceQuota>(), refused.queue.clone(), refused.clone());
    quotas.subscribe(move |change| to.quota_changed(Key::of(&**change.latest()).namespace));
    worker::spawn(context, caches, Arc::new(Waker { refused, quotas }), queue, 1);
}

/// A controller whose refused keys wait for room.
struct Waiting<R: Reconcile> {
    controller: Arc<R>,
    queue: Arc<WorkQueue<R::Key>>,
    refused: Arc<Refused>,
}

impl<R: Reconcile<Key: Namespaced>> Reconcile for Waiting<R> {
    type Key = R::Key;
    const NAME: &'static str = R::NAME;

    async fn reconcile(&self, key: &R::Key) -> Result<Option<Duration>, Error> {
        let outcome = self.controller.reconcile(key).await;
        let owner = || (R::NAME, key.to_string());
        match outcome.as_ref().map_err(|error| Need::of(&error.to_string())) {
            Ok(_) => self.refused.remove(key.namespace(), owner),
            Err(Some(need)) => {
                let (queue, own) = (self.queue.clone(), key.clone());
                let wake = Box::new(move || queue.add(own.clone()));
                let waiter = Waiter { owner: owner(), need, is_woken: false, wake };
                self.refused.add(key.namespace(), waiter);
            }
            // Another failure says nothing about the quota.
            Err(None) => {}
        }
        outcome
    }
}

/// Like [`worker::spawn`], for a controller that creates what quotas limit. The error of a refused
/// sync must include the API server's message.
pub(crate) fn spawn<R: Reconcile<Key: Namespaced>>(
    context: &Context,
    caches: Inputs<'_>,
    controller: Arc<R>,
    queue: Arc<WorkQueue<R::Key>>,
) {
    let waiting = Waiting { controller, queue: queue.clone(), refused: context.refused.clone() };
    worker::spawn(context, caches, Arc::new(waiting), queue, limits::WORKERS);
}

#[cfg(test)]
mod tests {
    use k8s_openapi::jiff::Timestamp;
    use kijabi_model::quota::{Charge, admit};
    use serde_json::{Value, json};

    use super::*;

    fn quota(hard: Value, used: Value) -> Quota {
        Quota::of(&json!({"metadata": {"name": "q"}, "status": {"hard": hard, "used": used}}))
    }

    fn need(quota: Quota) -> Need {
        let pod = json!({"spec": {"containers": [{"name": "a"}, {"name": "b"}]}});
        let pod = Charge::of("", "pods", &pod, Timestamp::UNIX_EPOCH);
        let why = admit(&mut [quota], &pod, None).unwrap_err();
        Need::of(&format!("pods \"p\" is forbidden: {why}")).unwrap()
    }

    #[test]
    fn each_refusal_by_admission_says_which_change_ends_it() {
        let both = |pods: &str, all: &str| json!({"pods": pods, "count/pods": all});
        let full = || quota(both("2", "3"), both("2", "3"));
        let unknown = || quota(both("2", "3"), json!({"pods": "0"}));
        let compute = |amount: &str| json!({"cpu": amount, "limits.memory": amount});
        let demanding = || quota(compute("9"), compute("0"));
        for (refusing, still, admitting) in [
            (full(), quota(both("2", "3"), both("1", "3")), quota(both("3", "3"), both("2", "2"))),
            (unknown(), unknown(), quota(both("2", "3"), both("0", "0"))),
            (demanding(), demanding(), quota(both("2", "3"), both("0", "0"))),
        ] {
            let need = need(refusing);
            assert!(need.quota == "q" && !need.fits(&still) && need.fits(&admitting), "{need:?}");
        }
        assert_eq!(Need::of("admission webhook \"a\" denied the request"), None);
    }

    #[test]
    fn owners_are_woken_in_turn_as_far_as_the_room_goes() {
        let (refused, woken) = (Refused::default(), Arc::new(Mutex::new(String::new())));
        let pods = |used: &str| quota(json!({"pods": "2"}), json!({"pods": used}));
        let refuse = |name: char| {
            let (to, owner) = (woken.clone(), ("test", name.to_string()));
            let wake = Box::new(move || to.lock().push(name));
            refused.add("g", Waiter { owner, need: need(pods("2")), is_woken: false, wake });
        };
        let round = |quotas: Vec<Quota>| {
            let has_more = refused.wake("g", || quotas);
            (std::mem::take(&mut *woken.lock()), has_more)
        };
        "abc".chars().for_each(refuse);
        assert_eq!(round(vec![pods("2")]), (String::new(), false));
        assert_eq!(round(vec![pods("0")]), ("ab".to_owned(), true));
        // The cache was behind.
        refuse('a');
        assert_eq!(round(vec![pods("0")]), ("c".to_owned(), false));
        refused.remove("g", || ("test", "b".to_owned()));
        refused.quota_changed("g".to_owned());
        assert_eq!(round(Vec::new()), ("ca".to_owned(), false));
    }
}
