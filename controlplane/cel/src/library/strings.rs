//! The string and regular expression libraries. Indexes count characters, not bytes.

use regex::Regex;

use super::operators::owned_string;
use crate::cost::Cost::{
    Contains, Find, Join, Match, MatchPlain, One, Quote, Replace, Rewrite, Split, Start, Traverse,
};
use crate::functions::{Context, Definition};
use crate::meter::Fault;
use crate::value::{Outcome, Text, Value};

pub(super) const TABLE: &[Definition] = &[
    ("contains", test, &[("string.(string) bool", Contains)]),
    ("startsWith", test, &[("string.(string) bool", Start)]),
    ("endsWith", test, &[("string.(string) bool", Start)]),
    ("matches", matches, &[("(string, string) bool", MatchPlain), ("string.(string) bool", Match)]),
    ("find", find, &[("string.(string) string", Find)]),
    (
        "findAll",
        find_all,
        &[("string.(string) list(string)", Find), ("string.(string, int) list(string)", Find)],
    ),
    ("charAt", char_at, &[("string.(int) string", One)]),
    (
        "indexOf",
        index_of,
        &[
            ("string.(string) int", Traverse),
            ("string.(string, int) int", Traverse),
            ("list(A).(A) int", Traverse),
        ],
    ),
    (
        "lastIndexOf",
        index_of,
        &[
            ("string.(string) int", Traverse),
            ("string.(string, int) int", Traverse),
            ("list(A).(A) int", Traverse),
        ],
    ),
    ("lowerAscii", change, &[("string.() string", Rewrite)]),
    ("upperAscii", change, &[("string.() string", Rewrite)]),
    ("trim", change, &[("string.() string", Rewrite)]),
    (
        "replace",
        replace,
        &[
            ("string.(string, string) string", Replace),
            ("string.(string, string, int) string", Replace),
        ],
    ),
    (
        "split",
        split,
        &[("string.(string) list(string)", Split), ("string.(string, int) list(string)", Split)],
    ),
    (
        "substring",
        substring,
        &[("string.(int) string", Rewrite), ("string.(int, int) string", Rewrite)],
    ),
    ("join", join, &[("list(string).() string", Join), ("list(string).(string) string", Join)]),
    ("strings.quote", quote, &[("(string) string", Quote)]),
];

fn out_of_range(at: i64) -> Fault {
    Fault::new(format!("index out of range: {at}"))
}

fn test<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(text), Value::Text(part)] = args else { return Err(Fault::no_overload()) };
    Ok(Value::Bool(match context.function {
        "contains" => text.contains(&**part),
        "startsWith" => text.starts_with(&**part),
        _ => text.ends_with(&**part),
    }))
}

/// Uses the precompiled regular expression if there is one, and compiles it otherwise.
fn with_pattern<T>(
    context: &mut Context<'_>,
    pattern: &str,
    then: impl FnOnce(&Regex) -> T,
) -> Result<T, Fault> {
    match context.pattern {
        Some(compiled) => Ok(then(compiled)),
        None => context.meter.compile(pattern).map(then),
    }
}

fn matches<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(text), Value::Text(pattern)] = args else { return Err(Fault::no_overload()) };
    with_pattern(context, pattern, |regex| regex.is_match(text)).map(Value::Bool)
}

fn find<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(text), Value::Text(pattern)] = args else { return Err(Fault::no_overload()) };
    let found = with_pattern(context, pattern, |regex| {
        regex.find(text).map_or("", |found| found.as_str()).to_owned()
    });
    found.map(Value::from)
}

fn find_all<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let (text, pattern, most) = match args {
        [Value::Text(text), Value::Text(pattern)] => (text, pattern, -1),
        [Value::Text(text), Value::Text(pattern), Value::Int(most)] => (text, pattern, *most),
        _ => return Err(Fault::no_overload()),
    };
    context.meter.work(text.len() * size_of::<Value<'_>>())?;
    let most = usize::try_from(most).unwrap_or(usize::MAX);
    let found = with_pattern(context, pattern, |regex| {
        regex.find_iter(text).take(most).map(|one| owned_string(one.as_str())).collect::<Vec<_>>()
    });
    found.map(Value::from)
}

fn char_at<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(text), Value::Int(at)] = args else { return Err(Fault::no_overload()) };
    let place = usize::try_from(*at).map_err(|_| out_of_range(*at))?;
    match text.chars().nth(place) {
        Some(ch) => Ok(ch.to_string().into()),
        None if text.chars().count() == place => Ok(owned_string("")),
        None => Err(out_of_range(*at)),
    }
}

/// `indexOf` and `lastIndexOf`, for strings and lists.
fn index_of<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let is_last = context.function == "lastIndexOf";
    let (text, part, from) = match args {
        [Value::List(list), value] => {
            let mut found = -1;
            for (at, item) in (0..).zip(list.iter()) {
                if item?.equals(value, context.meter)? {
                    found = at;
                    if !is_last {
                        break;
                    }
                }
            }
            return Ok(Value::Int(found));
        }
        [Value::Text(text), Value::Text(part)] => (text, part, None),
        [Value::Text(text), Value::Text(part), Value::Int(from)] => (text, part, Some(*from)),
        _ => return Err(Fault::no_overload()),
    };
    let length = text.chars().count();
    let from = match from {
        Some(from) => usize::try_from(from).map_err(|_| out_of_range(from))?,
        None if is_last => length,
        None => 0,
    };
    if part.is_empty() {
        return Ok(Value::Int(from.min(length) as i64));
    }
    if from >= length && !(is_last && args.len() == 2) {
        return Ok(Value::Int(-1));
    }
    let byte_of = |ch: usize| text.char_indices().nth(ch).map_or(text.len(), |(at, _)| at);
    let found = if is_last {
        // A match may begin at the offset and extend beyond it.
        let end = (byte_of(from) + part.len()).min(text.len());
        let end = (0..=end).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0);
        text[..end].rfind(&**part)
    } else {
        let start = byte_of(from);
        text[start..].find(&**part).map(|at| at + start)
    };
    let ch = found.map_or(-1, |at| text[..at].chars().count() as i64);
    Ok(Value::Int(ch))
}

fn change<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(text)] = args else { return Err(Fault::no_overload()) };
    context.meter.work(text.len())?;
    Ok(match context.function {
        "lowerAscii" => text.to_ascii_lowercase().into(),
        "upperAscii" => text.to_ascii_uppercase().into(),
        _ => owned_string(text.trim()),
    })
}

fn replace<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let (text, old, new, most) = match args {
        [Value::Text(text), Value::Text(old), Value::Text(new)] => (text, old, new, -1),
        [Value::Text(text), Value::Text(old), Value::Text(new), Value::Int(most)] => {
            (text, old, new, *most)
        }
        _ => return Err(Fault::no_overload()),
    };
    let most = usize::try_from(most).unwrap_or(usize::MAX);
    let times = text.matches(&**old).take(most).count();
    context.meter.work(text.len().saturating_add(times.saturating_mul(new.len())))?;
    Ok(text.replacen(&**old, new, most).into())
}

fn split<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let (text, separator, most) = match args {
        [Value::Text(text), Value::Text(separator)] => (text, separator, -1),
        [Value::Text(text), Value::Text(separator), Value::Int(most)] => (text, separator, *most),
        _ => return Err(Fault::no_overload()),
    };
    let most = usize::try_from(most).unwrap_or(usize::MAX);
    let count = if separator.is_empty() {
        text.chars().count()
    } else {
        text.matches(&**separator).count() + 1
    };
    context.meter.work(text.len() + count.min(most) * 2 * size_of::<Value<'_>>())?;
    if most == 0 {
        return Ok(Vec::new().into());
    }
    if !separator.is_empty() {
        return Ok(text.splitn(most, &**separator).map(owned_string).collect::<Vec<_>>().into());
    }
    // An empty separator splits into characters; the last part takes the remainder.
    let mut parts = Vec::new();
    let mut rest = &**text;
    while let Some(ch) = rest.chars().next() {
        let end = if parts.len() + 1 == most { rest.len() } else { ch.len_utf8() };
        parts.push(owned_string(&rest[..end]));
        rest = &rest[end..];
    }
    Ok(parts.into())
}

fn substring<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let (text, start, end) = match args {
        [Value::Text(text), Value::Int(start)] => (text, *start, None),
        [Value::Text(text), Value::Int(start), Value::Int(end)] => (text, *start, Some(*end)),
        _ => return Err(Fault::no_overload()),
    };
    context.meter.work(text.len())?;
    if let Some(end) = end.filter(|end| start > *end) {
        let text = format!("invalid substring range. start: {start}, end: {end}");
        return Err(Fault::new(text));
    }
    let length = text.chars().count() as i64;
    let end = end.unwrap_or(length);
    for at in [start, end] {
        if !(0..=length).contains(&at) {
            return Err(out_of_range(at));
        }
    }
    let chars = text.chars().skip(start as usize).take((end - start) as usize);
    Ok(chars.collect::<String>().into())
}

fn join<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let (list, separator) = match args {
        [Value::List(list)] => (list, ""),
        [Value::List(list), Value::Text(separator)] => (list, &**separator),
        _ => return Err(Fault::no_overload()),
    };
    let mut out = String::new();
    for (at, item) in list.iter().enumerate() {
        let Value::Text(text) = item? else {
            return Err(Fault::new("join: invalid input: not a string"));
        };
        context.meter.work(text.len() + separator.len() + 1)?;
        if at > 0 {
            out.push_str(separator);
        }
        out.push_str(&text);
    }
    Ok(Value::Text(Text::Made(out.into())))
}

fn quote<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(text)] = args else { return Err(Fault::no_overload()) };
    context.meter.work(text.len() * 2)?;
    let mut out = String::from('"');
    for ch in text.chars() {
        match ch {
            '\u{7}' => out.push_str("\\a"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{b}' => out.push_str("\\v"),
            '\\' | '"' => out.extend(['\\', ch]),
            other => out.push(other),
        }
    }
    out.push('"');
    Ok(out.into())
}
