//! Warnings about a pod's volumes: deprecated or removed plugins, and files that would overwrite
//! each other.

use kijabi_model::field::go_quoted;
use serde_json::Value;

use super::warning::{COMPARED_MAX, fractional_bytes};
use crate::kinds::look::Look;

/// The field, its name in the warning, and what became of the plugin.
const OLD_PLUGINS: &[(&str, &str, &str)] = &[
    ("photonPersistentDisk", "photonPersistentDisk", "v1.11, non-functional in v1.16+"),
    ("gitRepo", "gitRepo", "v1.11, and disabled by default in v1.33+"),
    ("scaleIO", "scaleIO", "v1.16, non-functional in v1.22+"),
    ("flocker", "flocker", "v1.22, non-functional in v1.25+"),
    ("storageos", "storageOS", "v1.22, non-functional in v1.25+"),
    ("quobyte", "quobyte", "v1.22, non-functional in v1.25+"),
    ("glusterfs", "glusterfs", "v1.25, non-functional in v1.26+"),
    ("cephfs", "cephfs", "v1.28, non-functional in v1.31+"),
    ("rbd", "rbd", "v1.28, non-functional in v1.31+"),
];

/// Warnings about the volumes of the spec at `path`.
pub(super) fn volumes(spec: &Value, path: &str) -> Vec<String> {
    let mut all = Vec::new();
    for (index, volume) in spec.list("volumes").iter().enumerate() {
        for (_, shown, since) in OLD_PLUGINS.iter().filter(|(field, ..)| volume.has(field)) {
            all.push(format!("{path}.volumes[{index}].{shown}: deprecated in {since}"));
        }
        if volume.has("ephemeral") {
            let resources = &volume["ephemeral"]["volumeClaimTemplate"]["spec"]["resources"];
            let at = format!("{path}.volumes[{index}].ephemeral.volumeClaimTemplate.spec");
            all.extend(fractional_bytes(resources, &at, &["storage"]));
        }
        let (name, sources) = (volume.text("name"), volume["projected"].list("sources"));
        if sources.iter().any(|one| one.as_object().is_none_or(serde_json::Map::is_empty)) {
            all.push(format!("volume \"{name}\" (Projected) has no sources provided"));
        }
        let (what, files) = match files_of(volume) {
            Some((what, paths)) => (what, paths.into_iter().map(|path| (path, None)).collect()),
            None => ("Projected".to_owned(), projected_files(sources)),
        };
        let pairs = overlaps(&files).into_iter();
        all.extend(
            pairs.map(|pair| format!("volume \"{name}\" ({what}): overlapping paths: {pair}")),
        );
    }
    all
}

/// The description of a volume or projected source, and the paths of its files.
fn files_of(source: &Value) -> Option<(String, Vec<&str>)> {
    if let Some(token) = source.get("serviceAccountToken") {
        return Some(("ServiceAccountToken".to_owned(), vec![token.text("path")]));
    }
    let kinds = [("configMap", "ConfigMap"), ("secret", "Secret"), ("downwardAPI", "DownwardAPI")];
    let (one, kind) =
        kinds.into_iter().find_map(|(field, kind)| Some((source.get(field)?, kind)))?;
    let what = match one.get("secretName").or(one.get("name")) {
        Some(name) => format!("{kind} {name}"),
        None => kind.to_owned(),
    };
    Some((what, one.list("items").iter().map(|item| item.text("path")).collect()))
}

fn projected_files(sources: &[Value]) -> Vec<(&str, Option<String>)> {
    let parts = sources.iter().filter_map(files_of);
    let files = parts
        .flat_map(|(what, paths)| paths.into_iter().map(move |path| (path, Some(what.clone()))));
    files.take(COMPARED_MAX).collect()
}

/// The pairs of files of which one is, or is inside, the other.
fn overlaps(files: &[(&str, Option<String>)]) -> Vec<String> {
    let shown = |(path, source): &(&str, Option<String>)| {
        let path = go_quoted(path.trim_end_matches('/'));
        source.as_ref().map_or_else(|| path.clone(), |source| format!("{path} ({source})"))
    };
    let is_within = |inner: &str, outer: &str| {
        let rest = inner.strip_prefix(outer.trim_end_matches('/'));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let mut all = Vec::new();
    for (index, file) in files.iter().enumerate().take(COMPARED_MAX) {
        let overlaps = |(path, _): &&(&str, _)| is_within(path, file.0) || is_within(file.0, path);
        let earlier = files[..index].iter().filter(overlaps);
        all.extend(earlier.map(|other| format!("{} with {}", shown(file), shown(other))));
    }
    all
}
