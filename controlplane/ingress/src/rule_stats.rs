//! Counts the successes and failures of one Ingress rule. No client data is kept.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::StatusCode;
use kijabi_common::clock::{self, Instant};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::failure::Failure;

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
    pub(crate) fn take(&self) -> Option<Value> {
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
