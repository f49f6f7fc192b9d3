//! Kubernetes' URL library.

use std::sync::Arc;

use crate::cost::Cost::{One, Rewrite};
use crate::functions::{Context, Definition};
use crate::meter::Fault;
use crate::value::url::{Url, escaped, unescaped};
use crate::value::{Outcome, Value};

pub(super) const TABLE: &[Definition] = &[
    ("url", url, &[("(string) url", Rewrite)]),
    // Unlike `isIP` and the others, Kubernetes has no cost rule for this one.
    ("isURL", is_url, &[("(string) bool", One)]),
    ("getScheme", part, &[("url.() string", One)]),
    ("getHost", part, &[("url.() string", One)]),
    ("getHostname", part, &[("url.() string", One)]),
    ("getPort", part, &[("url.() string", One)]),
    ("getEscapedPath", part, &[("url.() string", One)]),
    ("getQuery", query, &[("url.() map(string, list(string))", One)]),
];

fn url<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(text)] = args else { return Err(Fault::no_overload()) };
    context.meter.work(text.len() * 2)?;
    match Url::parse(text) {
        Ok(url) => Ok(Value::Url(Arc::new(url))),
        Err(why) => {
            Err(Fault::new(format!("URL parse error during conversion from string: {why}")))
        }
    }
}

fn is_url<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(text)] = args else { return Err(Fault::no_overload()) };
    context.meter.work(text.len() * 2)?;
    Ok(Value::Bool(Url::parse(text).is_ok()))
}

fn part<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Url(url)] = args else { return Err(Fault::no_overload()) };
    context.meter.work(url.text.len())?;
    Ok(match context.function {
        "getScheme" => url.scheme.clone(),
        "getHost" => url.host.clone(),
        "getHostname" => url.host_and_port().0.trim_matches(['[', ']']).into(),
        "getPort" => url.host_and_port().1.into(),
        _ => escaped(&url.path),
    }
    .into())
}

fn query<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Url(url)] = args else { return Err(Fault::no_overload()) };
    context.meter.work(url.query.len() * 64)?;
    let mut found: Vec<(String, Vec<Value<'a>>)> = Vec::new();
    for pair in url.query.split('&').filter(|pair| !pair.is_empty() && !pair.contains(';')) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        let (Ok(key), Ok(value)) = (unescaped(key, true), unescaped(value, true)) else { continue };
        context.meter.work(found.len())?;
        match found.iter_mut().find(|(known, _)| *known == key) {
            Some((_, values)) => values.push(value.into()),
            None => found.push((key, vec![value.into()])),
        }
    }
    let mut map = crate::value::collection::Map::Made(Arc::default());
    for (key, values) in found {
        map = map.with(&key.into(), values.into(), context.meter)?;
    }
    Ok(Value::Map(map))
}
