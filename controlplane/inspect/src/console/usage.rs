//! CPU and memory usage from the metrics API. Not available for past times.

use std::collections::HashMap;
use std::time::Duration;

use kijabi_common::size::binary_size;
use kijabi_model::look::Look as _;
use kijabi_model::pod_resources::amount;
use maud::{Html, html};
use serde_json::Value;

use super::item::Item;
use super::layout::Page;
use crate::objects::meta;
use crate::session::api_path;

/// A node that does not answer must not hold up the page.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Millicores and bytes by `NAMESPACE/NAME`.
pub(super) struct Usage(HashMap<String, (i64, i64)>);

pub(super) fn amounts(list: &Value) -> (i64, i64) {
    (
        amount(&list["cpu"]).map_or(0, |it| it.milli()),
        amount(&list["memory"]).map_or(0, |it| it.units()),
    )
}

fn sum(all: impl Iterator<Item = (i64, i64)>) -> Option<(i64, i64)> {
    all.reduce(|a, b| (a.0.saturating_add(b.0), a.1.saturating_add(b.1)))
}

impl Usage {
    pub(super) async fn fetch(page: &Page<'_>, namespace: &str, plural: &str) -> Self {
        let path = api_path("metrics.k8s.io/v1beta1", namespace, plural, "");
        let all = tokio::time::timeout(TIMEOUT, page.session.list(&path, &[])).await;
        let entry = |it: Value| {
            let parts =
                it.list("containers").iter().chain([&it]).map(|part| amounts(&part["usage"]));
            Some((format!("{}/{}", meta(&it, "namespace"), meta(&it, "name")), sum(parts)?))
        };
        Self(all.into_iter().flatten().flatten().filter_map(entry).collect())
    }

    pub(super) fn get(&self, items: &[&Item]) -> Option<(i64, i64)> {
        sum(items
            .iter()
            .filter_map(|it| self.0.get(&format!("{}/{}", it.namespace(), it.name())).copied()))
    }

    /// Two cells of a table.
    pub(super) fn cells(&self, items: &[&Item]) -> Html {
        let (cpu, memory) = self.get(items).unzip();
        html! {
            td.number { @if let Some(cpu) = cpu { (cpu) "m" } }
            td.number { @if let Some(memory) = memory { (binary_size(memory)) } }
        }
    }
}
