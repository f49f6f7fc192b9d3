//! ComponentStatus: the health of the control plane, which is computed and never stored.

use jiff::Timestamp;
use serde_json::Value;

use super::look::Look;
use super::show;
use super::table::{NAME, text};
use crate::strategy::{Column, Strategy};

pub(crate) const COLUMNS: &[Column] = &[
    NAME,
    text("Status", "Whether the component is healthy."),
    text("Message", "What its check found."),
    text("Error", "Why it could not be checked."),
];

/// The strategy for v1 ComponentStatus.
#[derive(Debug)]
pub(crate) struct ComponentStatus;

impl Strategy for ComponentStatus {
    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        let health = &object["conditions"][0];
        let status = if health["status"] == "True" { "Healthy" } else { "Unhealthy" };
        vec![
            show::name(object),
            status.into(),
            health.text("message").into(),
            health.text("error").into(),
        ]
    }
}
