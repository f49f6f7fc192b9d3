//! Generates values for the codecs' tests.

use proptest::prelude::*;
use serde_json::{Map, Value, json};

use crate::schema::{Element, Shape, Type};

pub(super) fn values() -> impl Strategy<Value = Value> {
    let text = || "[a-c\"\\\\\n\u{1}\u{7f}é\u{1f600} ]{0,20}";
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        text().prop_map(Value::from),
    ];
    leaf.prop_recursive(4, 40, 14, move |inner| {
        prop_oneof![
            proptest::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            proptest::collection::vec((text(), inner), 0..14).prop_map(Value::from_iter),
        ]
    })
}

/// Generates values for the element, of which one in `odd` may be invalid.
fn sample(element: &Element, depth: usize, odd: usize, turn: &mut usize) -> Value {
    *turn = turn.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
    let draw = *turn >> 33;
    let pick = |choices: Value| choices[draw / 7 % choices.as_array().unwrap().len()].clone();
    match element.shape {
        _ if draw % odd == 1 => pick(json!([1.0, 1.5, 1_u64 << 40, "x", true, [], {"x": 1}])),
        _ if depth == 0 || draw.is_multiple_of(7) => Value::Null,
        Shape::Struct(target) => object(target.get(), depth - 1, odd, turn),
        Shape::List(item) => (0..draw % 3).map(|_| sample(item, depth, odd, turn)).collect(),
        Shape::Map(item) => {
            (0..draw % 3).map(|at| (at.to_string(), sample(item, depth, odd, turn))).collect()
        }
        Shape::String | Shape::Duration => pick(json!(["", "a"])),
        Shape::Bytes => pick(json!(["", "YQ==", "Y\nQ=="])),
        Shape::Bool => pick(json!([true, false])),
        Shape::Int32 | Shape::Int64 | Shape::Double | Shape::IntOrString => pick(json!([0, -7])),
        Shape::Quantity => pick(json!(["1000m", "1Gi", 2_000])),
        Shape::Time => pick(json!([
            "2024-02-29T23:59:59Z",
            "0001-01-01T00:00:00Z",
            "2024-02-29T23:59:59.5+01:00"
        ])),
        Shape::MicroTime => "2024-02-29T23:59:59.000001Z".into(),
        _ => pick(json!([{}, {"type": "string"}])),
    }
}

pub(super) fn object(target: &'static Type, depth: usize, odd: usize, turn: &mut usize) -> Value {
    let mut object = Map::new();
    for field in &target.fields {
        let value = sample(&field.element, depth, odd, turn);
        if !(*turn >> 40).is_multiple_of(3) {
            object.insert(field.name.into(), value);
        }
    }
    if target.open {
        object.insert("b".into(), json!({"c": null, "d": ""}));
    }
    object.into()
}
