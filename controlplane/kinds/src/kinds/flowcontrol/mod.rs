//! Strategies for API Priority and Fairness: FlowSchema and PriorityLevelConfiguration
//! (flowcontrol.apiserver.k8s.io/v1).

mod check;
pub mod defaults;

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use kijabi_model::objectmeta;
use serde_json::{Value, json};

use super::equality::bump_generation_for;
use super::look::{EditFields, Look};
use super::show;
use super::table::{AGE, NAME, text};
use crate::strategy::{Column, Strategy};

pub(crate) const FLOW_SCHEMA: &[Column] = &[
    NAME,
    text("PriorityLevel", "The PriorityLevelConfiguration whose seats these requests take."),
    text("MatchingPrecedence", "Of several schemas that fit a request, the lowest number counts."),
    text("DistinguisherMethod", "What tells the flows of the schema from each other."),
    AGE,
    text("MissingPL", "Whether there is no PriorityLevelConfiguration of that name."),
];

pub(crate) const PRIORITY_LEVEL: &[Column] = &[
    NAME,
    text("Type", "Whether requests of this level ever wait."),
    text("NominalConcurrencyShares", "The level's part of all seats, beside that of the others."),
    text("Queues", "How many queues there are."),
    text("HandSize", "How many of the queues each flow may use."),
    text("QueueLengthLimit", "Requests that wait in one queue at most."),
    AGE,
];

/// The strategy for FlowSchemas.
#[derive(Debug)]
pub(crate) struct FlowSchema;

/// The strategy for PriorityLevelConfigurations.
#[derive(Debug)]
pub(crate) struct PriorityLevelConfiguration;

fn prepare_create(object: &mut Value) {
    object.put("status", json!({}));
    object.child("metadata").put("generation", 1);
}

fn prepare_update(object: &mut Value, old: &Value) {
    object.copy_field("status", old);
    bump_generation_for("spec", object, old);
}

fn prepare_status_update(object: &mut Value, old: &Value) {
    let wished = std::mem::replace(object, old.clone());
    object.copy_field("status", &wished);
    for field in ["managedFields", "resourceVersion"] {
        objectmeta::set(object, field, wished["metadata"][field].clone());
    }
}

impl Strategy for FlowSchema {
    fn default(&self, object: &mut Value) {
        if let Some(spec) = object.child_if("spec")
            && spec.int("matchingPrecedence") == 0
        {
            spec.put("matchingPrecedence", 1_000);
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        prepare_create(object);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        prepare_update(object, old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        prepare_status_update(object, old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        check::flow_schema(object)
    }

    fn validate_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        check::flow_schema(object)
    }

    fn validate_status_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        check::conditions(object)
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = object.get_or_null("spec");
        let method = spec.get_or_null("distinguisherMethod").text("type");
        let conditions = object.get_or_null("status").list("conditions");
        let dangling = conditions.iter().find(|one| one.text("type") == "Dangling");
        vec![
            show::name(object),
            spec.get_or_null("priorityLevelConfiguration").text("name").into(),
            spec.int("matchingPrecedence").into(),
            show::or(method, "<none>").into(),
            show::age(object, now),
            dangling.map_or("?", |one| one.text("status")).into(),
        ]
    }
}

impl Strategy for PriorityLevelConfiguration {
    fn default(&self, object: &mut Value) {
        let Some(spec) = object.child_if("spec") else { return };
        if let Some(exempt) = spec.child_if("exempt") {
            exempt.default_to("nominalConcurrencyShares", 0);
            exempt.default_to("lendablePercent", 0);
        }
        let Some(limited) = spec.child_if("limited") else { return };
        limited.default_to("nominalConcurrencyShares", 30);
        limited.default_to("lendablePercent", 0);
        let response = limited.child_if("limitResponse");
        let Some(queuing) = response.and_then(|one| one.child_if("queuing")) else { return };
        for (field, value) in [("handSize", 8), ("queues", 64), ("queueLengthLimit", 50)] {
            if queuing.int(field) == 0 {
                queuing.put(field, value);
            }
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        prepare_create(object);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        prepare_update(object, old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        prepare_status_update(object, old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        check::priority_level(object)
    }

    fn validate_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        check::priority_level(object)
    }

    fn validate_status_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        check::conditions(object)
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = object.get_or_null("spec");
        let limited = spec.get_or_null("limited");
        let queuing = limited.get_or_null("limitResponse").get_or_null("queuing");
        let number = |owner: &Value, field: &str| match owner.get_or_null(field) {
            Value::Null => "<none>".into(),
            number => number.clone(),
        };
        vec![
            show::name(object),
            spec.text("type").into(),
            number(limited, "nominalConcurrencyShares"),
            number(queuing, "queues"),
            number(queuing, "handSize"),
            number(queuing, "queueLengthLimit"),
            show::age(object, now),
        ]
    }
}
