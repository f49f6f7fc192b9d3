//! The list and set libraries: sorting, slicing, sums and set comparisons.

use super::operators::is_before;
use crate::cost::Cost::{self, Flatten, NewList, One, Range, Sets, Slice, Sort, Traverse};
use crate::functions::{Context, Definition};
use crate::meter::{Fault, Meter};
use crate::types::Type;
use crate::value::collection::List;
use crate::value::{Outcome, Value};

pub(super) const TABLE: &[Definition] = &[
    ("isSorted", is_sorted, &EACH_TO_BOOL),
    ("min", min_or_max, &EACH_TO_ITEM),
    ("max", min_or_max, &EACH_TO_ITEM),
    (
        "sum",
        sum,
        &[
            ("list(int).() int", Traverse),
            ("list(uint).() uint", Traverse),
            ("list(double).() double", Traverse),
            ("list(duration).() duration", Traverse),
        ],
    ),
    ("slice", slice, &[("list(T).(int, int) list(T)", Slice)]),
    (
        "flatten",
        flatten,
        &[("list(list(T)).() list(T)", Flatten), ("list(dyn).(int) list(dyn)", Flatten)],
    ),
    ("sort", sort, &EACH_TO_LIST),
    ("@sortByAssociatedKeys", sort, &EACH_AS_KEY),
    ("lists.range", range, &[("(int) list(int)", Range)]),
    ("reverse", reverse, &[("list(T).() list(T)", NewList)]),
    ("distinct", distinct, &[("list(T).() list(T)", Sort(0))]),
    ("first", end, &[("list(V).() optional(V)", One)]),
    ("last", end, &[("list(V).() optional(V)", One)]),
    ("sets.contains", sets, &[("(list(T), list(T)) bool", Sets(1))]),
    ("sets.intersects", sets, &[("(list(T), list(T)) bool", Sets(1))]),
    ("sets.equivalent", sets, &[("(list(T), list(T)) bool", Sets(2))]),
];

/// One overload for each comparable type.
macro_rules! each {
    ($name:ident, $cost:expr, $before:literal, $after:literal) => {
        each!($name, $cost, $before, $after, "");
    };
    ($name:ident, $cost:expr, $before:literal, $after:literal, item) => {
        const $name: [(&str, Cost); 8] = [
            (concat!($before, "int", $after, "int"), $cost),
            (concat!($before, "uint", $after, "uint"), $cost),
            (concat!($before, "double", $after, "double"), $cost),
            (concat!($before, "bool", $after, "bool"), $cost),
            (concat!($before, "duration", $after, "duration"), $cost),
            (concat!($before, "timestamp", $after, "timestamp"), $cost),
            (concat!($before, "string", $after, "string"), $cost),
            (concat!($before, "bytes", $after, "bytes"), $cost),
        ];
    };
    ($name:ident, $cost:expr, $before:literal, $after:literal, $end:literal) => {
        const $name: [(&str, Cost); 8] = [
            (concat!($before, "int", $after, $end), $cost),
            (concat!($before, "uint", $after, $end), $cost),
            (concat!($before, "double", $after, $end), $cost),
            (concat!($before, "bool", $after, $end), $cost),
            (concat!($before, "duration", $after, $end), $cost),
            (concat!($before, "timestamp", $after, $end), $cost),
            (concat!($before, "string", $after, $end), $cost),
            (concat!($before, "bytes", $after, $end), $cost),
        ];
    };
}

each!(EACH_TO_BOOL, Traverse, "list(", ").() bool");
each!(EACH_TO_ITEM, Traverse, "list(", ").() ", item);
each!(EACH_AS_KEY, Sort(1), "list(T).(list(", ")) list(T)");

const EACH_TO_LIST: [(&str, Cost); 8] = [
    ("list(int).() list(int)", Sort(0)),
    ("list(uint).() list(uint)", Sort(0)),
    ("list(double).() list(double)", Sort(0)),
    ("list(bool).() list(bool)", Sort(0)),
    ("list(duration).() list(duration)", Sort(0)),
    ("list(timestamp).() list(timestamp)", Sort(0)),
    ("list(string).() list(string)", Sort(0)),
    ("list(bytes).() list(bytes)", Sort(0)),
];

fn items<'a>(meter: &mut Meter, value: Option<&Value<'a>>) -> Result<Vec<Value<'a>>, Fault> {
    match value {
        Some(Value::List(list)) => list.items(meter),
        _ => Err(Fault::no_overload()),
    }
}

fn is_sorted<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    for pair in items(context.meter, args.first())?.windows(2) {
        if pair[0].compare(&pair[1])?.is_gt() {
            return Ok(Value::Bool(false));
        }
    }
    Ok(Value::Bool(true))
}

fn min_or_max<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let mut best: Option<Value<'a>> = None;
    for item in items(context.meter, args.first())? {
        let is_better = match &best {
            Some(best) => is_before(item.compare(best)?, context.function),
            None => true,
        };
        if is_better {
            best = Some(item);
        }
    }
    best.ok_or_else(|| Fault::new(format!("{} called on empty list", context.function)))
}

fn sum<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let overflow = || Fault::new("integer overflow");
    let mut total: Option<Value<'a>> = None;
    for item in items(context.meter, args.first())? {
        total = Some(match (total, item) {
            (None, item) => item,
            (Some(Value::Int(one)), Value::Int(more)) => {
                Value::Int(one.checked_add(more).ok_or_else(overflow)?)
            }
            (Some(Value::Uint(one)), Value::Uint(more)) => {
                let sum = one.checked_add(more);
                Value::Uint(sum.ok_or_else(|| Fault::new("unsigned integer overflow"))?)
            }
            (Some(Value::Double(one)), Value::Double(more)) => Value::Double(one + more),
            (Some(Value::Duration(one)), Value::Duration(more)) => {
                let sum = one.checked_add(more);
                Value::Duration(sum.ok_or_else(|| Fault::new("integer overflow"))?)
            }
            _ => return Err(Fault::no_overload()),
        });
    }
    Ok(total.unwrap_or(match context.result {
        Type::Duration => Value::Duration(0),
        _ => Value::Int(0),
    }))
}

fn slice<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [list, Value::Int(start), Value::Int(end)] = args else { return Err(Fault::no_overload()) };
    let mut all = items(context.meter, Some(list))?;
    let why = if *start < 0 || *end < 0 {
        "negative indexes not supported".into()
    } else if start > end {
        "start index must be less than or equal to end index".into()
    } else if *end > all.len() as i64 {
        format!("list is length {}", all.len())
    } else {
        all.truncate(*end as usize);
        all.drain(..*start as usize);
        return Ok(all.into());
    };
    Err(Fault::new(format!("cannot slice({start}, {end}), {why}")))
}

fn flatten<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let depth = match args {
        [_] => 1,
        [_, Value::Int(depth)] if *depth < 0 => {
            return Err(Fault::new("level must be non-negative"));
        }
        [_, Value::Int(depth)] => *depth,
        _ => return Err(Fault::no_overload()),
    };
    let mut all = items(context.meter, args.first())?;
    // Each pass removes one level of nesting.
    for _ in 0..depth {
        if !all.iter().any(|item| matches!(item, Value::List(_))) {
            break;
        }
        let mut flat = Vec::with_capacity(all.len());
        for item in all {
            match &item {
                Value::List(list) => flat.extend(list.items(context.meter)?),
                _ => flat.push(item),
            }
        }
        all = flat;
    }
    Ok(all.into())
}

/// Sorts a list, by keys if there are some.
fn sort<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let all = items(context.meter, args.first())?;
    let keys = if args.len() > 1 { items(context.meter, args.get(1))? } else { all.clone() };
    if keys.iter().any(|key| key.type_name() != keys[0].type_name()) {
        return Err(Fault::new("list elements must have the same type"));
    }
    // An unordered value such as NaN would make the sort panic.
    if let Some(why) = keys.iter().find_map(|key| key.compare(key).err()) {
        return Err(why);
    }
    let mut pairs: Vec<_> = keys.into_iter().zip(all).collect();
    let mut fault = None;
    pairs.sort_by(|(one, _), (other, _)| {
        one.compare(other).unwrap_or_else(|why| {
            fault = Some(why);
            std::cmp::Ordering::Equal
        })
    });
    match fault {
        Some(why) => Err(why),
        None => Ok(pairs.into_iter().map(|(_, item)| item).collect::<Vec<_>>().into()),
    }
}

fn range<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Int(count)] = args else { return Err(Fault::no_overload()) };
    let size = usize::try_from(*count).unwrap_or_default();
    context.meter.work(size.saturating_mul(size_of::<Value<'_>>()))?;
    Ok((0..*count).map(Value::Int).collect::<Vec<_>>().into())
}

fn reverse<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let mut all = items(context.meter, args.first())?;
    all.reverse();
    Ok(all.into())
}

fn distinct<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let mut found: Vec<Value<'a>> = Vec::new();
    'items: for item in items(context.meter, args.first())? {
        for known in &found {
            if item.equals(known, context.meter)? {
                continue 'items;
            }
        }
        found.push(item);
    }
    Ok(found.into())
}

fn end<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::List(list)] = args else { return Err(Fault::no_overload()) };
    let at = if context.function == "first" { 0 } else { list.len().saturating_sub(1) };
    Ok(Value::optional(list.get(at).transpose()?))
}

fn sets<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::List(one), Value::List(other)] = args else { return Err(Fault::no_overload()) };
    let mut has_all = |one: &List<'a>, other: &List<'a>| {
        for item in other.iter() {
            if !one.contains(&item?, context.meter)? {
                return Ok(false);
            }
        }
        Ok(true)
    };
    let result = match context.function {
        "sets.contains" => has_all(one, other),
        "sets.equivalent" => Ok(has_all(one, other)? && has_all(other, one)?),
        _ => {
            for item in one.iter() {
                if other.contains(&item?, context.meter)? {
                    return Ok(Value::Bool(true));
                }
            }
            Ok(false)
        }
    };
    result.map(Value::Bool)
}
