//! `/healthz`, `/livez` and `/readyz`. A check that only waits for startup belongs to `/readyz`
//! alone, so that it causes no restart.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use futures::future::BoxFuture;
use http::StatusCode;
use parking_lot::Mutex;

use crate::base::exchange::{self, Response};
use crate::base::request::Query;

/// The check of KMS plugins. `/healthz` has it but not `/livez`: a restart would not help, and would
/// lose the seeds that are known.
pub(crate) const KMS_PROVIDERS: &str = "kms-providers";

/// A named health check.
pub(crate) struct Check {
    /// The name, such as `etcd`.
    pub(crate) name: &'static str,
    /// Whether `/livez` and `/healthz` include it.
    pub(crate) live: bool,
    /// The error is logged, and shown only at the check's own path.
    pub(crate) run: Box<dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync>,
}

/// All checks, in the order they are shown.
#[derive(Default)]
pub(crate) struct Health {
    checks: Vec<Check>,
    /// By check and endpoint.
    tallies: Mutex<BTreeMap<(&'static str, &'static str), Tally>>,
}

/// The results of one check at one endpoint.
#[derive(Debug, Default)]
struct Tally {
    is_healthy: bool,
    successes: u64,
    errors: u64,
}

impl Health {
    /// Serves `checks` after `ping` and `log`, which always pass.
    pub(crate) fn new(checks: Vec<Check>) -> Self {
        let always = |name| Check {
            name,
            live: true,
            run: Box::new(|| Box::pin(std::future::ready(Ok(())))),
        };
        let mut all = vec![always("ping"), always("log")];
        all.extend(checks);
        Self { checks: all, tallies: Mutex::default() }
    }

    async fn run(&self, check: &Check, endpoint: &'static str) -> Result<(), String> {
        let outcome = (check.run)().await;
        let mut tallies = self.tallies.lock();
        let tally = tallies.entry((check.name, endpoint)).or_default();
        tally.is_healthy = outcome.is_ok();
        *if tally.is_healthy { &mut tally.successes } else { &mut tally.errors } += 1;
        outcome
    }

    /// The text of `/metrics/slis`: the last result of each check that was asked, and how often.
    pub(crate) fn slis(&self) -> String {
        let mut last = "# HELP kubernetes_healthcheck Result of the last run of a health check.\n\
                        # TYPE kubernetes_healthcheck gauge\n"
            .to_owned();
        let mut total = "# HELP kubernetes_healthchecks_total Runs of a health check by result.\n\
                         # TYPE kubernetes_healthchecks_total counter\n"
            .to_owned();
        for ((name, endpoint), tally) in &*self.tallies.lock() {
            let healthy = u8::from(tally.is_healthy);
            writeln!(last, "kubernetes_healthcheck{{name={name:?},type={endpoint:?}}} {healthy}")
                .expect("a String takes all");
            for (status, runs) in [("error", tally.errors), ("success", tally.successes)] {
                if runs > 0 {
                    let labels = format!("name={name:?},status={status:?},type={endpoint:?}");
                    writeln!(total, "kubernetes_healthchecks_total{{{labels}}} {runs}")
                        .expect("a String takes all");
                }
            }
        }
        last + &total
    }

    /// Runs the checks of `path`, if it is a health endpoint.
    pub(crate) async fn answer(&self, path: &str, query: &Query) -> Option<Response> {
        let mut parts = path.trim_start_matches('/').splitn(2, '/');
        let endpoint = parts.next()?;
        let endpoint = ["healthz", "livez", "readyz"].into_iter().find(|one| *one == endpoint)?;
        let is_included = |check: &&Check| {
            check.live
                || endpoint == "readyz"
                || (endpoint, check.name) == ("healthz", KMS_PROVIDERS)
        };
        match parts.next() {
            None => Some(self.all(endpoint, query, is_included).await),
            Some(name) => {
                let check =
                    self.checks.iter().filter(is_included).find(|check| check.name == name)?;
                Some(match self.run(check, endpoint).await {
                    Ok(()) => exchange::text(StatusCode::OK, "ok"),
                    Err(why) => {
                        tracing::warn!(check = name, why, "health check failed");
                        let text = format!("internal server error: {why}\n");
                        exchange::text(StatusCode::INTERNAL_SERVER_ERROR, text)
                    }
                })
            }
        }
    }

    async fn all(
        &self,
        endpoint: &'static str,
        query: &Query,
        is_included: impl Fn(&&Check) -> bool,
    ) -> Response {
        let mut excluded: Vec<&str> = query.all("exclude").collect();
        let (mut report, mut failed) = (String::new(), Vec::new());
        for check in self.checks.iter().filter(is_included) {
            let name = check.name;
            let line = if let Some(at) = excluded.iter().position(|one| *one == name) {
                excluded.swap_remove(at);
                format!("[+]{name} excluded: ok")
            } else if let Err(why) = self.run(check, endpoint).await {
                tracing::warn!(check = name, why, "health check failed");
                failed.push(name);
                format!("[-]{name} failed: reason withheld")
            } else {
                format!("[+]{name} ok")
            };
            writeln!(report, "{line}").expect("a String takes all");
        }
        if !excluded.is_empty() {
            excluded.sort_unstable();
            let names: Vec<_> = excluded.iter().map(|name| format!("{name:?}")).collect();
            let text = "warn: some health checks cannot be excluded: no matches for";
            writeln!(report, "{text} {}", names.join(",")).expect("a String takes all");
        }
        if !failed.is_empty() {
            let text = format!("{report}{endpoint} check failed\n");
            return exchange::text(StatusCode::INTERNAL_SERVER_ERROR, text);
        }
        if query.get("verbose").is_none() {
            return exchange::text(StatusCode::OK, "ok");
        }
        exchange::text(StatusCode::OK, format!("{report}{endpoint} check passed\n"))
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    async fn ask(path: &str, query: &str) -> Option<(u16, String)> {
        let check = |name, live, good: bool| Check {
            name,
            live,
            run: Box::new(move || {
                let outcome = if good { Ok(()) } else { Err("no".to_owned()) };
                Box::pin(std::future::ready(outcome))
            }),
        };
        let health = Health::new(vec![check("etcd", true, true), check("late", false, false)]);
        let response = health.answer(path, &Query::parse(query)).await?;
        let code = response.status().as_u16();
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        Some((code, String::from_utf8(bytes.to_vec()).unwrap()))
    }

    #[tokio::test]
    async fn answers_are_short_unless_something_is_wrong_or_asked() {
        assert_eq!(ask("/livez", "").await.unwrap(), (200, "ok".into()));
        let (code, text) = ask("/readyz", "").await.unwrap();
        assert_eq!(code, 500);
        assert!(text.ends_with("[-]late failed: reason withheld\nreadyz check failed\n"), "{text}");
        assert_eq!(
            ask("/livez", "verbose").await.unwrap().1,
            "[+]ping ok\n[+]log ok\n[+]etcd ok\nlivez check passed\n"
        );
        let (code, text) = ask("/readyz", "verbose&exclude=late&exclude=x").await.unwrap();
        assert_eq!(code, 200);
        assert!(text.contains("[+]late excluded: ok\n"), "{text}");
        assert!(text.contains("no matches for \"x\"\n"), "{text}");
    }

    #[tokio::test]
    async fn each_check_has_a_path_where_it_counts() {
        assert_eq!(ask("/livez/etcd", "").await.unwrap(), (200, "ok".into()));
        assert_eq!(ask("/readyz/late", "").await.unwrap().0, 500);
        assert!(ask("/livez/late", "").await.is_none());
        assert!(ask("/healthzz", "").await.is_none());
    }
}
