//! Parses a manifest into objects, as kubectl does.

use anyhow::{Result, anyhow, bail};
use kijabi_model::codec::{untyped, yaml};
use serde_json::Value;

use crate::api::{items, text};

/// Objects in one file. Their list has to fit into an annotation.
const OBJECTS_MAX: usize = 1_000;
/// Their total size as JSON, because YAML aliases can expand a small file enormously.
const BYTES_MAX: usize = 32 << 20;

/// The objects in the order in which they can be created.
pub(super) fn objects(manifest: &str) -> Result<Vec<Value>> {
    let (mut all, mut bytes, mut is_blank) = (Vec::new(), 0, true);
    for (line, document) in yaml::documents(manifest) {
        let here = |why: anyhow::Error| anyhow!("the document at line {line}: {why}");
        for value in values(document).map_err(here)?.into_iter().filter(|it| !it.is_null()) {
            is_blank = false;
            bytes += value.to_string().len();
            add(value, &mut all).map_err(here)?;
        }
        if all.len() > OBJECTS_MAX || bytes > BYTES_MAX {
            bail!("it has more than {OBJECTS_MAX} objects or {} MiB", BYTES_MAX >> 20);
        }
    }
    if is_blank {
        bail!("it is empty; a List with `items: []` deletes all of its objects");
    }
    all.sort_by_key(|it| !matches!(text(&it["kind"]), "Namespace" | "CustomResourceDefinition"));
    Ok(all)
}

/// Whether the text may be truncated, although it parses.
pub(super) fn ends_abruptly(manifest: &str) -> bool {
    let is_json = manifest.trim_start().starts_with('{') && manifest.ends_with('}');
    !is_json && !manifest.ends_with('\n')
}

fn values(document: &str) -> Result<Vec<Value>> {
    // JSON objects may follow each other without a separator.
    let mut stream = serde_json::Deserializer::from_str(document).into_iter::<Value>();
    if let Some(Ok(first @ Value::Object(_))) = stream.next()
        && !document[stream.byte_offset()..].trim_start().starts_with('#')
    {
        let all = [Ok(first)].into_iter().chain(stream).take(OBJECTS_MAX + 1);
        return Ok(all.collect::<Result<_, _>>()?);
    }
    let parsed = yaml::parse(document.as_bytes()).map_err(anyhow::Error::msg)?;
    // A lost `---` would hide the first of two objects.
    if parsed.duplicates.is_some_and(|it| it.contains("\"apiVersion\"")) {
        bail!("apiVersion is given twice: is a `---` missing?");
    }
    Ok(vec![untyped(parsed.node).object])
}

fn add(mut object: Value, all: &mut Vec<Value>) -> Result<()> {
    if text(&object["kind"]).ends_with("List") && object["items"].is_array() {
        return items(&object["items"]).iter().try_for_each(|item| add(item.clone(), all));
    }
    for (field, value) in [
        ("apiVersion", &object["apiVersion"]),
        ("kind", &object["kind"]),
        ("metadata.name", &object["metadata"]["name"]),
    ] {
        if text(value).is_empty() {
            bail!("an object has no {field}");
        }
    }
    // Drop the server-set fields that `kubectl get -o yaml` includes.
    if let Some(metadata) = object["metadata"].as_object_mut() {
        for field in ["creationTimestamp", "generation", "managedFields", "resourceVersion", "uid"]
        {
            metadata.remove(field);
        }
    }
    all.push(object);
    Ok(())
}
