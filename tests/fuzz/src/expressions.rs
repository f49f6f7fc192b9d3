//! Targets whose input is a text in a field or a query: selectors, quantities, CEL and the like.

use std::str::from_utf8;
use std::sync::LazyLock;

use jiff::Timestamp;
use kijabi_cel::{self as cel, Environment, Meter, Program, Shape};
use kijabi_kinds::catalogue;
use kijabi_kinds::definition;
use kijabi_model::codec::special::{self, Precision};
use kijabi_model::quantity::Quantity;
use kijabi_model::selector::{FieldSelector, LabelSelector};
use kijabi_model::structural::{self, Schema};
use serde_json::{Value, json};

use crate::lines;

static OBJECT: LazyLock<Value> = LazyLock::new(|| {
    json!({"metadata": {"name": "a"}, "text": "Grüße", "size": 5, "either": "25%", "wait": "1h",
        "at": "2026-12-17T19:03:37.5+01:00", "tags": ["a", "b"], "labels": {"app": "web"},
        "ports": [{"name": "http", "port": 80}, {"name": "dns", "port": 53}], "open": [1.5, null]})
});

pub(crate) fn selector(input: &[u8]) -> bool {
    let Ok(text) = from_utf8(input) else { return false };
    let (labels, fields) = (LabelSelector::parse(text), FieldSelector::parse(text));
    if let Ok(selector) = &labels {
        let again = LabelSelector::parse(&selector.to_string()).expect("it reads back");
        for value in [None, Some("b"), Some("1")] {
            assert_eq!(selector.matches(|_| value), again.matches(|_| value));
        }
    }
    if let Ok(selector) = &fields {
        selector.matches(|_| "b");
    }
    labels.is_ok() || fields.is_ok()
}

pub(crate) fn selector_seeds() -> Vec<Vec<u8>> {
    lines("a=b,c!=d\n example.com/a in (b, c),!d\n a notin (),b\n a>1,b<2\n spec.a==b\\,c\\=")
}

pub(crate) fn quantity(input: &[u8]) -> bool {
    let Ok(text) = from_utf8(input) else { return false };
    let Ok(amount) = Quantity::parse(text) else { return false };
    let canonical = Quantity::canonical(text).expect("what parses has a canonical form");
    assert_eq!(Quantity::parse(&canonical).ok(), Some(amount), "{canonical}");
    assert_eq!(Quantity::parse(&amount.to_string()).ok(), Some(amount), "{amount}");
    for derived in [amount.plus(amount), Quantity::ZERO.minus(amount), amount.rounded_to_milli()] {
        assert_eq!(derived.milli().signum(), derived.units().signum());
        assert!(Quantity::parse(&derived.to_string()).is_ok(), "{derived}");
    }
    true
}

pub(crate) fn quantity_seeds() -> Vec<Vec<u8>> {
    lines(
        "1\n -1.5m\n +0.1n\n 100Ei\n 1024Ki\n 12E-3\n 1.5e2147483647\n 9223372036854775807k\n .5G",
    )
}

/// Times, and the formats and patterns of custom resources' schemas.
pub(crate) fn format(input: &[u8]) -> bool {
    let Ok(text) = from_utf8(input) else { return false };
    for precision in [Precision::Seconds, Precision::Micros] {
        if let Ok(time) = special::parse_time(text, precision) {
            let written = special::time_value(time, precision);
            let is_read = |text| special::parse_time(text, precision).is_ok();
            assert!(written.as_str().is_none_or(is_read), "{written}");
        }
    }
    let formats = "hostname ipv4 cidr uuid4 isbn creditcard date duration date-time";
    let matched = formats.split(' ').filter(|name| structural::format::matches(name, text)).count();
    matched > 0 || structural::compile_within(text, 10_000).is_ok()
}

pub(crate) fn format_seeds() -> Vec<Vec<u8>> {
    lines(
        r"
        2020-01-01T00:00:00.123456+02:00
        9999-12-31T23:59:59Z
        0000-01-01T00:00:00+01:00
        a.example.com
        10.0.0.0/8
        123e4567-e89b-42d3-a456-426614174000
        978-3-16-148410-0
        4111 1111 1111 1111
        ^(?i)[[:alpha:]\d\-]{1,3}\Q.*\E(?P<a>\pL|\b)$
        ",
    )
}

pub(crate) fn cel(input: &[u8]) -> bool {
    static SHAPE: LazyLock<Shape> = LazyLock::new(|| {
        let (text, integer) = (json!({"type": "string"}), json!({"type": "integer"}));
        let port = json!({"type": "object", "properties": {"name": text, "port": integer}});
        let schema = json!({"type": "object", "properties": {
            "text": text, "size": integer, "either": {"x-kubernetes-int-or-string": true},
            "wait": {"type": "string", "format": "duration"},
            "at": {"type": "string", "format": "date-time"},
            "tags": {"type": "array", "x-kubernetes-list-type": "set", "items": text},
            "ports": {"type": "array", "x-kubernetes-list-type": "map",
                "x-kubernetes-list-map-keys": ["name"], "items": port},
            "labels": {"type": "object", "additionalProperties": text},
            "open": {"x-kubernetes-preserve-unknown-fields": true}}});
        Shape::of_schema(&Schema::of(&schema), true, "selfType")
    });
    let Ok(source) = from_utf8(input) else { return false };
    let environment = Environment::default().with("self", SHAPE.type_of().expect("an object"));
    let Ok(program) = Program::new(source, &environment.with_patches(), Some(&*SHAPE)) else {
        return false;
    };
    let scope = [("self", cel::Value::of(&OBJECT, &SHAPE).expect("it has that shape"))];
    program.run(&scope, &mut Meter::new(10_000)).map(|value| value.to_json()).is_ok()
}

pub(crate) fn cel_seeds() -> Vec<Vec<u8>> {
    lines(include_str!("seeds.cel"))
}

/// The path of a printer column.
pub(crate) fn jsonpath(input: &[u8]) -> bool {
    let Ok(path) = from_utf8(input) else { return false };
    let column = json!({"name": "A", "type": "string", "jsonPath": path});
    let version = json!({"name": "v1", "served": true, "storage": true, "additionalPrinterColumns": [column]});
    let names = json!({"kind": "Thing", "plural": "things"});
    let status =
        json!({"acceptedNames": names, "conditions": [{"type": "Established", "status": "True"}]});
    let spec = json!({"group": "example.com", "names": names, "versions": [version]});
    let kinds = definition::kinds(&json!({"spec": spec, "status": status})).expect("it is served");
    kinds[0].rules().row(&OBJECT, Timestamp::UNIX_EPOCH).get(1).is_some_and(Value::is_string)
}

pub(crate) fn jsonpath_seeds() -> Vec<Vec<u8>> {
    lines(
        r#"
        .labels['app']
        .ports[?(@.name=="http")].port
        .ports[?(@.port<=53)].name
        .tags[-1]
        .tags[0:1]
        .ports[*].*
        .te\xt
        "#,
    )
}

pub(crate) fn cron(input: &[u8]) -> bool {
    let Ok(text) = from_utf8(input) else { return false };
    let rules = catalogue::by_kind("batch", "v1", "CronJob").expect("a kind").rules();
    let errors = rules.validate_create(&json!({"spec": {"schedule": text}}));
    !errors.iter().any(|error| error.to_string().contains("spec.schedule"))
}

pub(crate) fn cron_seeds() -> Vec<Vec<u8>> {
    lines(
        "* * * * *\n */5 1-3/2 1,31 JAN-mar sun\n 0 0 ? * 6\n 0 0 29 2 *\n @daily\n @every 1h2.5m3s",
    )
}
