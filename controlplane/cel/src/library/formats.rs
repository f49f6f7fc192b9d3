//! Kubernetes' named formats, such as `format.dns1123Label()`.

use super::operators::owned_string;
use crate::cost::Cost::{One, Validate};
use crate::functions::{Context, Definition};
use crate::meter::Fault;
use crate::value::url::Url;
use crate::value::{Format, Outcome, Value};
use kijabi_model::name;
use kijabi_model::structural::format::matches;

fn error_unless(is_fine: bool, text: &str) -> Vec<String> {
    if is_fine { Vec::new() } else { vec![text.into()] }
}

const fn format(
    key: &'static str,
    name: &'static str,
    pattern_length: u64,
    check: fn(&str) -> Vec<String>,
) -> Format {
    Format { name, key, check, pattern_length }
}

static FORMATS: [Format; 13] = [
    format("dns1123Label", "DNS1123Label", 30, |text| name::name_is_label(text, false)),
    format("dns1123Subdomain", "DNS1123Subdomain", 60, |text| name::name_is_subdomain(text, false)),
    format("dns1035Label", "DNS1035Label", 30, |text| name::name_is_dns1035_label(text, false)),
    format("qualifiedName", "QualifiedName", 60, name::label_key),
    format("dns1123LabelPrefix", "DNS1123LabelPrefix", 30, |text| name::name_is_label(text, true)),
    format("dns1123SubdomainPrefix", "DNS1123SubdomainPrefix", 60, |text| {
        name::name_is_subdomain(text, true)
    }),
    format("dns1035LabelPrefix", "DNS1035LabelPrefix", 30, |text| {
        name::name_is_dns1035_label(text, true)
    }),
    format("labelValue", "LabelValue", 40, name::label_value),
    format("uri", "URI", 1103, |text| Url::parse(text).err().into_iter().collect()),
    format("uuid", "uuid", 78, |text| {
        error_unless(matches("uuid", text), "does not match the UUID format")
    }),
    format("byte", "byte", 84, |text| error_unless(matches("byte", text), "invalid base64")),
    format("date", "date", 75, |text| error_unless(matches("date", text), "invalid date")),
    format("datetime", "datetime", 75, |text| {
        error_unless(matches("datetime", text), "invalid datetime")
    }),
];

pub(super) const TABLE: &[Definition] = &[
    ("format.named", named, &[("(string) optional(format)", One)]),
    ("validate", validate, &[("format.(string) optional(list(string))", Validate)]),
    ("format.dns1123Label", constant, NAMED),
    ("format.dns1123Subdomain", constant, NAMED),
    ("format.dns1035Label", constant, NAMED),
    ("format.qualifiedName", constant, NAMED),
    ("format.dns1123LabelPrefix", constant, NAMED),
    ("format.dns1123SubdomainPrefix", constant, NAMED),
    ("format.dns1035LabelPrefix", constant, NAMED),
    ("format.labelValue", constant, NAMED),
    ("format.uri", constant, NAMED),
    ("format.uuid", constant, NAMED),
    ("format.byte", constant, NAMED),
    ("format.date", constant, NAMED),
    ("format.datetime", constant, NAMED),
];

const NAMED: &[(&str, crate::cost::Cost)] = &[("() format", One)];

fn find(key: &str) -> Option<Value<'static>> {
    FORMATS.iter().find(|format| format.key == key).map(Value::Format)
}

fn named<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(key)] = args else { return Err(Fault::no_overload()) };
    Ok(Value::optional(find(key)))
}

fn constant<'a>(context: &mut Context<'_>, _: &[Value<'a>]) -> Outcome<'a> {
    let key = context.function.trim_start_matches("format.");
    find(key).ok_or_else(Fault::no_overload)
}

fn validate<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Format(format), Value::Text(text)] = args else { return Err(Fault::no_overload()) };
    context.meter.work(text.len())?;
    let errors = (format.check)(text);
    if errors.is_empty() {
        return Ok(Value::Optional(None));
    }
    let errors = errors.iter().map(|one| owned_string(one)).collect::<Vec<_>>();
    Ok(Value::optional(Some(errors.into())))
}
