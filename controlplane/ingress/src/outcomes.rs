//! Reports failing rules to the API server, for `kijabi why`.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::StatusCode;
use kijabi_common::clock::{self, Instant};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::site::{Compiled, Rule};

const REPORT_EVERY: Duration = Duration::from_secs(2);
const REPORT_ITEMS_MAX: usize = 64;
/// The delay after a failed report: the API server may not accept reports at all.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// For how long after a failure successes are reported, too.
const FOLLOW_TIME: Duration = Duration::from_secs(15 * 60);

#[derive(Debug, Default)]
pub(crate) struct Outcomes {
    successes: AtomicU64,
    /// The value of `successes` when the reporter last looked.
    reported: AtomicU64,
    latest: Mutex<Option<Failed>>,
}

#[derive(Debug)]
struct Failed {
    /// The backend's status, or why it gave none.
    outcome: Result<StatusCode, Failure>,
    at: Instant,
    successes_before: u64,
    unreported: u64,
}

impl Outcomes {
    pub(crate) fn count(&self, outcome: Result<StatusCode, &Failure>) {
        let is_failure = match (outcome, outcome.unwrap_or_else(|it| it.class().0).as_u16()) {
            (Ok(_), ..400) => {
                self.successes.fetch_add(1, Relaxed);
                false
            }
            // Any client can cause these.
            (
                Err(
                    Failure::TransferCoding
                    | Failure::AuthBusy
                    | Failure::TooManyRequests
                    | Failure::Denied(_),
                ),
                _,
            )
            | (_, 501 | 505) => false,
            (_, 500..) | (Err(_), 413) => true,
            // A wrong path, protocol or list of addresses, unless the rule has ever worked.
            (Ok(_), 400 | 404) | (_, 403) => self.successes.load(Relaxed) == 0,
            _ => false,
        };
        if is_failure {
            self.count_failure(outcome);
        }
    }

    pub(crate) fn count_failure(&self, outcome: Result<StatusCode, &Failure>) {
        let mut latest = self.latest.lock();
        let unreported = latest.as_ref().map_or(0, |it| it.unreported) + 1;
        let (at, successes_before) = (clock::now(), self.successes.load(Relaxed));
        *latest = Some(Failed {
            outcome: outcome.map_err(Failure::clone),
            at,
            successes_before,
            unreported,
        });
    }

    /// What has happened since the last call, if the rule has failed lately.
    fn take(&self) -> Option<Value> {
        let mut latest = self.latest.lock();
        let all = self.successes.load(Relaxed);
        let successes = all - self.reported.swap(all, Relaxed);
        latest.take_if(|it| it.at.elapsed() > FOLLOW_TIME);
        let failed = latest.as_mut().filter(|it| it.unreported + successes > 0)?;
        let (code, message) = match &failed.outcome {
            Ok(status) => (*status, String::new()),
            Err(failure) => (failure.class().0, failure.to_string()),
        };
        Some(json!({
            "source": "ingress", "code": code.as_u16(), "message": format!("{message:.400}"),
            "count": std::mem::take(&mut failed.unreported), "successes": successes,
            "recovered": all > failed.successes_before,
        }))
    }
}

fn item(of: &Compiled, host: &str, rule: &Rule) -> Option<Value> {
    let (mut item, meta) = (rule.outcomes.take()?, &of.ingress.metadata);
    (item["namespace"], item["name"], item["uid"]) =
        (json!(meta.namespace), json!(meta.name), json!(meta.uid));
    item["key"] = format!("{host}{:.80}", rule.pattern.text).into();
    Some(item)
}

fn take_all(all: &[Arc<Compiled>]) -> Vec<Value> {
    // A random start, so that one Ingress cannot fill every report.
    let (last, first) = all.split_at(kijabi_common::rng::below(all.len().max(1) as u64) as usize);
    let items = first.iter().chain(last).flat_map(|it| {
        let rules = it
            .hosts
            .iter()
            .flat_map(|(host, rules)| rules.iter().map(move |rule| (host.as_str(), rule)));
        rules
            .chain(it.fallback.iter().map(|rule| ("its default backend", rule)))
            .filter_map(move |(host, rule)| item(it, host, rule))
    });
    items.take(REPORT_ITEMS_MAX).collect()
}

/// Never returns, and sends nothing while no rule fails.
pub(crate) async fn report(client: &kube::Client, served: &Mutex<Vec<Arc<Compiled>>>) {
    loop {
        tokio::time::sleep(REPORT_EVERY).await;
        let items = take_all(&served.lock());
        if !items.is_empty()
            && let Ok(request) = http::Request::post("/history/failures")
                .body(Value::from(items).to_string().into_bytes())
            && let Err(error) = client.request_text(request).await
        {
            tracing::debug!(%error, "failed requests were not reported");
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_and_what_follows_them_are_reported() {
        let outcomes = Outcomes::default();
        let after = |codes: &[u16]| {
            for code in codes {
                outcomes.count(Ok(StatusCode::from_u16(*code).unwrap()));
            }
            outcomes.take().map(|it| json!([it["count"], it["successes"], it["recovered"]]))
        };
        outcomes.count(Err(&Failure::TooManyRequests));
        assert_eq!(after(&[200, 404, 302, 401]), None);
        assert_eq!(after(&[200, 500, 503]), Some(json!([2, 1, false])));
        assert_eq!(after(&[]), None);
        assert_eq!(after(&[200]), Some(json!([0, 1, true])));
    }
}
