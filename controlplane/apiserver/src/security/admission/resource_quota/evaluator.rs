//! Charges requests to a namespace's quotas before their objects are stored.
//!
//! Each status update is a compare-and-swap, so usage stays exact with several API servers.
//! Requests that arrive during an update are batched into the next.

use std::collections::HashMap;
use std::sync::Arc;

use kijabi_common::tasks;
use kijabi_model::quota::{self, Charge, Quota};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::super::{ObjectAt, Objects, Swapped};
use super::view::{Quotas, StoredQuota};
use crate::backend::storage::{on_behalf, own_status_update};
use crate::base::limits::QUOTA_TRIES_MAX;
use crate::base::status::ApiError;

/// The usage that a request adds.
pub(super) struct UsageChange {
    pub(super) now: Charge,
    /// The old object's usage, on an update.
    pub(super) before: Option<Charge>,
    pub(super) dry_run: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Refused {
    /// A quota denies it, with Kubernetes' message.
    Quota(String),
    /// The store failed.
    Error(ApiError),
}

struct Waiter {
    usage_change: UsageChange,
    reply: oneshot::Sender<Result<(), Refused>>,
}

/// The pending requests of one namespace.
#[derive(Default)]
struct Queue {
    waiting: Mutex<Vec<Waiter>>,
    turn: tokio::sync::Mutex<()>,
}

/// Serializes quota updates per namespace.
pub(super) struct Evaluator {
    writer: Arc<Writer>,
    queues: Mutex<HashMap<Box<str>, Arc<Queue>>>,
}

struct Writer {
    quotas: Arc<Quotas>,
    objects: Arc<dyn Objects>,
}

impl Evaluator {
    pub(super) fn new(quotas: Arc<Quotas>, objects: Arc<dyn Objects>) -> Self {
        Self { writer: Arc::new(Writer { quotas, objects }), queues: Mutex::default() }
    }

    fn queue(&self, namespace: &str) -> Arc<Queue> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(namespace) {
            return queue.clone();
        }
        // Drop the queues that no request holds.
        queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        queues.entry(namespace.into()).or_default().clone()
    }

    /// Charges one request.
    pub(super) async fn charge(
        &self,
        namespace: &str,
        usage_change: UsageChange,
    ) -> Result<(), Refused> {
        let queue = self.queue(namespace);
        let (reply, mine) = oneshot::channel();
        queue.waiting.lock().push(Waiter { usage_change, reply });
        let (writer, namespace) = (self.writer.clone(), namespace.to_owned());
        let author = own_status_update();
        // Detached, because other requests in the batch need the write even if this client
        // disconnects.
        tasks::detach("quota", async move {
            let _turn = queue.turn.lock().await;
            let waiting = std::mem::take(&mut *queue.waiting.lock());
            if !waiting.is_empty() {
                on_behalf(author, writer.serve(&namespace, waiting)).await;
            }
        });
        let ended = |_| Err(Refused::Error(ApiError::internal("resource quota evaluation ended")));
        mine.await.unwrap_or_else(ended)
    }
}

impl Writer {
    async fn serve(&self, namespace: &str, waiting: Vec<Waiter>) {
        let mut waiting = waiting;
        let mut stored_quotas = self.quotas.of(namespace);
        // A denial on cached usage is confirmed against the store.
        let mut is_fresh = false;
        for _ in 0..QUOTA_TRIES_MAX {
            let mut quotas: Vec<Quota> =
                stored_quotas.iter().map(|stored| stored.quota.clone()).collect();
            let verdicts = evaluate(&mut quotas, &waiting);
            if !is_fresh && verdicts.iter().any(Result::is_err) {
                if let Err(error) = self.objects.catch_up("", "resourcequotas").await {
                    return reply(waiting, || Err(Refused::Error(error.clone())));
                }
                stored_quotas = self.quotas.of(namespace);
                is_fresh = true;
                continue;
            }
            let mut charged = Vec::new();
            for (waiter, verdict) in waiting.into_iter().zip(verdicts) {
                match verdict {
                    Ok(true) => charged.push(waiter),
                    Ok(false) => drop(waiter.reply.send(Ok(()))),
                    Err(why) => drop(waiter.reply.send(Err(Refused::Quota(why)))),
                }
            }
            waiting = charged;
            match self.write(namespace, &stored_quotas, &quotas).await {
                Ok(conflicted) if conflicted.is_empty() => return reply(waiting, || Ok(())),
                Ok(changed) => stored_quotas = changed,
                Err(error) => return reply(waiting, || Err(Refused::Error(error.clone()))),
            }
            // The conflict returned the current quotas.
            is_fresh = true;
        }
        let text = "resource quota evaluation timed out";
        reply(waiting, || Err(Refused::Error(ApiError::internal(text))));
    }

    /// Writes the changed quotas. Returns the current state of those that conflicted.
    async fn write(
        &self,
        namespace: &str,
        stored_quotas: &[Arc<StoredQuota>],
        quotas: &[Quota],
    ) -> Result<Vec<Arc<StoredQuota>>, ApiError> {
        let mut conflicted = Vec::new();
        for (stored, quota) in stored_quotas.iter().zip(quotas) {
            if stored.quota.used == quota.used {
                continue;
            }
            let mut object = stored.object.clone();
            object["status"]["used"] = quota::to_map(&quota.used);
            let name = quota.name.as_str();
            let at = ObjectAt { group: "", plural: "resourcequotas", namespace, name };
            match self.objects.swap(at, &object).await? {
                Swapped::Done(now) => self.quotas.update(namespace, Arc::new(StoredQuota::of(now))),
                Swapped::Changed(Some(now)) => {
                    let stored = Arc::new(StoredQuota::of(now));
                    self.quotas.update(namespace, stored.clone());
                    conflicted.push(stored);
                }
                // A deleted quota limits nothing.
                Swapped::Changed(None) => self.quotas.forget(namespace, name),
            }
        }
        Ok(conflicted)
    }
}

/// For each request, whether it changes the usage, or why it is denied.
fn evaluate(quotas: &mut [Quota], waiting: &[Waiter]) -> Vec<Result<bool, String>> {
    let each = waiting.iter().map(|Waiter { usage_change, .. }| {
        let (now, before) = (&usage_change.now, usage_change.before.as_ref());
        if usage_change.dry_run {
            return quota::admit(&mut quotas.to_vec(), now, before).map(|_| false);
        }
        quota::admit(quotas, now, before)
    });
    each.collect()
}

fn reply(waiting: Vec<Waiter>, with: impl Fn() -> Result<(), Refused>) {
    for waiter in waiting {
        // The client may have disconnected.
        let _ = waiter.reply.send(with());
    }
}
