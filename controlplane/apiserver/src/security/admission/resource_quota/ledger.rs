//! Charges requests to a namespace's quotas before their objects are stored.
//!
//! Each status update is a compare-and-swap, so usage stays exact with several API servers.
//! Requests that arrive during an update are batched into the next.

use std::collections::HashMap;
use std::sync::Arc;

use kijabi_common::tasks;
use kijabi_meta::quota::{self, Charge, Quota};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::super::{ObjectAt, Objects, Swapped};
use super::view::{Book, Quotas};
use crate::backend::storage::{on_behalf, own_status_update};
use crate::base::limits::QUOTA_TRIES_MAX;
use crate::base::status::ApiError;

/// The usage that a request adds.
pub(super) struct Asked {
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
    asked: Asked,
    answer: oneshot::Sender<Result<(), Refused>>,
}

/// The pending requests of one namespace.
#[derive(Default)]
struct Line {
    waiting: Mutex<Vec<Waiter>>,
    turn: tokio::sync::Mutex<()>,
}

/// Serializes quota updates per namespace.
pub(super) struct Ledger {
    writer: Arc<Writer>,
    lines: Mutex<HashMap<Box<str>, Arc<Line>>>,
}

struct Writer {
    quotas: Arc<Quotas>,
    objects: Arc<dyn Objects>,
}

impl Ledger {
    pub(super) fn new(quotas: Arc<Quotas>, objects: Arc<dyn Objects>) -> Self {
        Self { writer: Arc::new(Writer { quotas, objects }), lines: Mutex::default() }
    }

    fn line(&self, namespace: &str) -> Arc<Line> {
        let mut lines = self.lines.lock();
        if let Some(line) = lines.get(namespace) {
            return line.clone();
        }
        // Drop the queues that no request holds.
        lines.retain(|_, line| Arc::strong_count(line) > 1);
        lines.entry(namespace.into()).or_default().clone()
    }

    /// Charges one request.
    pub(super) async fn charge(&self, namespace: &str, asked: Asked) -> Result<(), Refused> {
        let line = self.line(namespace);
        let (answer, mine) = oneshot::channel();
        line.waiting.lock().push(Waiter { asked, answer });
        let (writer, namespace) = (self.writer.clone(), namespace.to_owned());
        let author = own_status_update();
        // Detached, because other requests in the batch need the write even if this client
        // disconnects.
        tasks::detach("quota", async move {
            let _turn = line.turn.lock().await;
            let waiting = std::mem::take(&mut *line.waiting.lock());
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
        let mut books = self.quotas.of(namespace);
        // A denial on cached usage is confirmed against the store.
        let mut is_fresh = false;
        for _ in 0..QUOTA_TRIES_MAX {
            let mut quotas: Vec<Quota> = books.iter().map(|book| book.quota.clone()).collect();
            let verdicts = judge(&mut quotas, &waiting);
            if !is_fresh && verdicts.iter().any(Result::is_err) {
                if let Err(error) = self.objects.catch_up("", "resourcequotas").await {
                    return answer(waiting, || Err(Refused::Error(error.clone())));
                }
                books = self.quotas.of(namespace);
                is_fresh = true;
                continue;
            }
            let mut charged = Vec::new();
            for (waiter, verdict) in waiting.into_iter().zip(verdicts) {
                match verdict {
                    Ok(true) => charged.push(waiter),
                    Ok(false) => drop(waiter.answer.send(Ok(()))),
                    Err(why) => drop(waiter.answer.send(Err(Refused::Quota(why)))),
                }
            }
            waiting = charged;
            match self.write(namespace, &books, &quotas).await {
                Ok(passed) if passed.is_empty() => return answer(waiting, || Ok(())),
                Ok(changed) => books = changed,
                Err(error) => return answer(waiting, || Err(Refused::Error(error.clone()))),
            }
            // The conflict returned the current quotas.
            is_fresh = true;
        }
        let text = "resource quota evaluation timed out";
        answer(waiting, || Err(Refused::Error(ApiError::internal(text))));
    }

    /// Writes the changed quotas. Returns the current state of those that conflicted.
    async fn write(
        &self,
        namespace: &str,
        books: &[Arc<Book>],
        quotas: &[Quota],
    ) -> Result<Vec<Arc<Book>>, ApiError> {
        let mut passed = Vec::new();
        for (book, quota) in books.iter().zip(quotas) {
            if book.quota.used == quota.used {
                continue;
            }
            let mut object = book.object.clone();
            object["status"]["used"] = quota::to_map(&quota.used);
            let name = quota.name.as_str();
            let at = ObjectAt { group: "", plural: "resourcequotas", namespace, name };
            match self.objects.swap(at, &object).await? {
                Swapped::Done(now) => self.quotas.learn(namespace, Arc::new(Book::of(now))),
                Swapped::Changed(Some(now)) => {
                    let book = Arc::new(Book::of(now));
                    self.quotas.learn(namespace, book.clone());
                    passed.push(book);
                }
                // A deleted quota limits nothing.
                Swapped::Changed(None) => self.quotas.forget(namespace, name),
            }
        }
        Ok(passed)
    }
}

/// For each request, whether it changes the usage, or why it is denied.
fn judge(quotas: &mut [Quota], waiting: &[Waiter]) -> Vec<Result<bool, String>> {
    let each = waiting.iter().map(|Waiter { asked, .. }| {
        let (now, before) = (&asked.now, asked.before.as_ref());
        if asked.dry_run {
            return quota::admit(&mut quotas.to_vec(), now, before).map(|_| false);
        }
        quota::admit(quotas, now, before)
    });
    each.collect()
}

fn answer(waiting: Vec<Waiter>, with: impl Fn() -> Result<(), Refused>) {
    for waiter in waiting {
        // The client may have disconnected.
        let _ = waiter.answer.send(with());
    }
}
