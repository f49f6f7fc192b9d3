//! Reports failing rules to the API server, for `kijabi why`.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::site::{Compiled, Rule};

const REPORT_EVERY: Duration = Duration::from_secs(2);
const REPORT_ITEMS_MAX: usize = 64;
/// The delay after a failed report: the API server may not accept reports at all.
const RETRY_AFTER: Duration = Duration::from_secs(30);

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
