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
    use super::*;
    use crate::codec::testing::object;
    use crate::schema;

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
