//! Kubernetes' own compatibility files, in which every field of every kind is set: those of this
//! version and of the releases before it. `KIJABI_GO_MODULES` names where the Go modules are.

#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};

use kijabi_model::codec::{self, Expected, Media, protobuf, yaml_write};
use kijabi_model::schema;
use kijabi_model::version::GIT_VERSION;
use serde_json::Value;

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path())
}

/// The encodings in which a fixture fails to round-trip; `None` if its kind is unknown.
fn failures(file: &Path) -> Option<Vec<String>> {
    let read = |extension: &str| std::fs::read(file.with_extension(extension));
    // An older release's object has a second file if the API has changed it since.
    let json = read("after_roundtrip.json").or_else(|_| read("json")).unwrap();
    let wanted: Value = serde_json::from_slice(&json).unwrap();
    let (api_version, kind) = (wanted["apiVersion"].as_str()?, wanted["kind"].as_str()?);
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let group = if schema::type_of_kind(group, version, kind).is_none() && group.is_empty() {
        "meta.k8s.io"
    } else {
        group
    };
    let target = schema::type_of_kind(group, version, kind)?;
    let forms = [
        ("their JSON", Media::Json, read("json").unwrap()),
        ("their YAML", Media::Yaml, read("yaml").unwrap()),
        ("their protobuf", Media::Protobuf, read("pb").unwrap()),
        ("our YAML", Media::Yaml, yaml_write::write(&wanted).into()),
        ("our protobuf", Media::Protobuf, protobuf::encode(&wanted, target)),
    ];
    let failed = forms.into_iter().filter_map(|(form, media, bytes)| {
        let got =
            codec::decode(&bytes, media, Expected { group, version, kind }).map(|it| it.object);
        (got.as_ref() != Ok(&wanted))
            .then(|| format!("{}, {form}: {:?}", file.display(), got.map(|it| it.to_string())))
    });
    Some(failed.collect())
}

#[test]
#[ignore = "needs KIJABI_GO_MODULES"]
fn every_kind_comes_back_whole_in_every_form() {
    let modules = std::env::var_os("KIJABI_GO_MODULES")
        .expect("set KIJABI_GO_MODULES to what `scripts/kubernetes.sh --download` prints");
    let data =
        Path::new(&modules).join(format!("api@{}/testdata", GIT_VERSION.replacen("v1", "v0", 1)));
    let files = entries(&data).filter(|it| it.is_dir()).flat_map(|it| entries(&it));
    let files = files.filter(|it| {
        it.extension().unwrap() == "json" && !it.to_string_lossy().contains("after_roundtrip")
    });
    let results: Vec<_> = files.filter_map(|file| failures(&file)).collect();
    assert!(results.len() > 400, "only {} files are of known kinds", results.len());
    assert_eq!(results.concat(), [""; 0]);
}
