//! Renders an object as YAML lines, each tagged with its field path.

use std::rc::Rc;

use serde_json::Value;

/// Fields that identify a list entry regardless of its position.
const LIST_KEYS: [&str; 7] = ["name", "type", "containerPort", "port", "key", "ip", "host"];
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

pub(crate) struct Line {
    /// Such as `spec.containers[web].image`.
    pub(crate) field: Rc<str>,
    pub(crate) text: String,
    /// None if the line only opens a map, a list or a block of text.
    pub(crate) value: Option<String>,
}

/// The lines of an object, without the bookkeeping that changes with every write.
pub(crate) fn lines(object: Option<&Value>) -> Vec<Line> {
    let Some(mut object) = object.cloned() else { return Vec::new() };
    let metadata = ["managedFields", "resourceVersion", "generation"];
    remove(&mut object, "/metadata", &metadata);
    remove(&mut object, "/metadata/annotations", &[LAST_APPLIED]);
    remove_if_empty(&mut object, "/metadata", "annotations");
    let mut lines = Vec::new();
    children(&object, "", "", &mut lines);
    lines
}

/// Removes keys of the map at a JSON pointer, if there is one.
pub(crate) fn remove(object: &mut Value, pointer: &str, keys: &[&str]) {
    if let Some(map) = object.pointer_mut(pointer).and_then(Value::as_object_mut) {
        map.retain(|key, _| !keys.contains(&key.as_str()));
    }
}

pub(crate) fn remove_if_empty(object: &mut Value, pointer: &str, key: &str) {
    if object.pointer(pointer).is_some_and(|map| !has_children(&map[key])) {
        remove(object, pointer, &[key]);
    }
}

fn has_children(value: &Value) -> bool {
    value.as_object().is_some_and(|map| !map.is_empty())
        || value.as_array().is_some_and(|list| !list.is_empty())
}

/// `lead` prefixes the first line; the others are indented to match.
fn children(parent: &Value, field: &str, lead: &str, lines: &mut Vec<Line>) {
    let indent = " ".repeat(lead.len());
    let lead_of = |index: usize| if index == 0 { lead } else { indent.as_str() };
    for (index, (key, value)) in parent.as_object().into_iter().flatten().enumerate() {
        let field = if field.is_empty() { key.clone() } else { format!("{field}.{key}") };
        let head = format!("{}{}:", lead_of(index), scalar(key));
        if has_children(value) {
            lines.push(Line { field: field.as_str().into(), text: head, value: None });
            let deeper = if value.is_array() { "" } else { "  " };
            children(value, &field, &format!("{indent}{deeper}"), lines);
        } else {
            leaf(value, field.into(), &head, &indent, lines);
        }
    }
    for (index, value) in parent.as_array().into_iter().flatten().enumerate() {
        let head = format!("{}-", lead_of(index));
        if has_children(value) {
            let key =
                LIST_KEYS.iter().find_map(|key| value.get(key)).filter(|it| !has_children(it));
            let key = key.map_or(index.to_string(), |key| key.to_string().replace('"', ""));
            children(value, &format!("{field}[{key}]"), &format!("{head} "), lines);
        } else {
            leaf(value, format!("{field}[]").into(), &head, &indent, lines);
        }
    }
}

fn leaf(value: &Value, field: Rc<str>, head: &str, indent: &str, lines: &mut Vec<Line>) {
    let mut push = |text: String, value| lines.push(Line { field: field.clone(), text, value });
    match value.as_str() {
        Some(text) if text.trim_end_matches('\n').contains('\n') => {
            let body = text.strip_suffix('\n');
            push(format!("{head} {}", if body.is_some() { "|" } else { "|-" }), None);
            for line in body.unwrap_or(text).split('\n') {
                push(format!("{indent}  {line}"), Some(line.to_owned()));
            }
        }
        text => {
            let shown = text.map_or_else(|| value.to_string(), scalar);
            push(format!("{head} {shown}"), Some(shown));
        }
    }
}

/// A string, in quotes if YAML would take it for something else.
fn scalar(text: &str) -> String {
    let words = ["true", "false", "null", "yes", "no", "on", "off"];
    let is_plain = text.starts_with(|char: char| char.is_alphanumeric() || char == '/')
        && !text.contains(char::is_control)
        && !text.ends_with([' ', ':'])
        && !text.contains(": ")
        && !text.contains(" #")
        && text.parse::<f64>().is_err()
        && !words.iter().any(|word| text.eq_ignore_ascii_case(word));
    if is_plain { text.to_owned() } else { Value::from(text).to_string() }
}
