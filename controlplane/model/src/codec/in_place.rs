//! The fast path of normalisation: in place, for values without errors or warnings.
//!
//! [`super::typed`] rebuilds every map and tracks the field path, which most objects do not need.

use serde_json::{Map, Value};

use super::special;
use super::typed::{self, is_omitted, is_written_when_absent, zero};
use crate::schema::{Element, Field, Shape, Type};

/// Returns whether `object` is now in normal form. If not, it may be partly normalised.
pub(super) fn normalize(object: &mut Value, target: &'static Type) -> bool {
    object.as_object_mut().and_then(|fields| structure(fields, target)).is_some()
}

fn structure(object: &mut Map<String, Value>, target: &'static Type) -> Option<()> {
    let is_due = |field: &&Field| is_written_when_absent(field);
    let (mut rest, mut due, mut left_out) = (target.fields.as_slice(), Vec::new(), Vec::new());
    // Both are sorted by name.
    for (name, inner) in object.iter_mut() {
        let Some(at) = rest.iter().position(|field| field.name == name) else {
            if target.open && target.field(name).is_none() && has_only_integers(inner) {
                continue;
            }
            return None;
        };
        let field = &rest[at];
        due.extend(rest[..at].iter().filter(is_due));
        rest = &rest[at + 1..];
        value(inner, &field.element)?;
        if is_omitted(field, inner) {
            left_out.push(field.name);
        }
    }
    for name in left_out {
        object.remove(name);
    }
    for field in due.into_iter().chain(rest.iter().filter(is_due)) {
        object.insert(field.name.into(), zero(&field.element));
    }
    Some(())
}

fn value(given: &mut Value, element: &Element) -> Option<()> {
    match (element.shape, &mut *given) {
        (_, Value::Null) => *given = zero(element),
        (Shape::Struct(target), Value::Object(fields)) => structure(fields, target.get())?,
        (Shape::List(item), Value::Array(items)) => {
            items.iter_mut().try_for_each(|one| value(one, item))?;
        }
        (Shape::Map(item), Value::Object(fields)) => {
            fields.values_mut().try_for_each(|one| value(one, item))?;
        }
        (Shape::String, Value::String(_)) | (Shape::Bool, Value::Bool(_)) => {}
        (Shape::Int32, Value::Number(number)) => drop(i32::try_from(number.as_i64()?).ok()?),
        (Shape::Int64, Value::Number(number)) if number.is_i64() => {}
        (Shape::Time, Value::String(text)) if special::is_normal_time(text) => {}
        (Shape::Any | Shape::Raw | Shape::Json | Shape::FieldsV1, any) => {
            has_only_integers(any).then_some(())?;
        }
        _ => *given = typed::unreported(given.clone().into(), element)?,
    }
    Some(())
}

/// Other numbers may need reformatting.
fn has_only_integers(value: &Value) -> bool {
    match value {
        Value::Number(number) => number.is_i64(),
        Value::Array(items) => items.iter().all(has_only_integers),
        Value::Object(fields) => fields.values().all(has_only_integers),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema;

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
            Shape::Int32 | Shape::Int64 | Shape::Double | Shape::IntOrString => {
                pick(json!([0, -7]))
            }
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

    fn object(target: &'static Type, depth: usize, odd: usize, turn: &mut usize) -> Value {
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

    #[test]
    fn every_type_comes_out_as_from_the_decoder() {
        let (mut turn, mut quick, mut slow) = (1, 0, 0);
        for target in schema::types() {
            for odd in [usize::MAX, usize::MAX, 200, 20] {
                let given = object(target, 3, odd, &mut turn);
                let wanted = typed::decode(given.clone().into(), target);
                let is_quick = normalize(&mut given.clone(), target);
                assert!(is_quick || odd != usize::MAX, "{}: {given}", target.name);
                *(if is_quick { &mut quick } else { &mut slow }) += 1;
                assert_eq!(
                    typed::normal(given.clone(), target),
                    wanted,
                    "{}: {given}",
                    target.name
                );
            }
        }
        assert!(quick > 1_000 && slow > 100, "{quick} and {slow}");
    }
}
