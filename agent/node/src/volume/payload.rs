//! Collects the files of configMap, secret, downwardAPI and projected volumes.
//!
//! Later projected sources overwrite earlier ones, and a missing item is an error unless it is
//! optional.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use k8s_openapi::api::core::v1::{
    ConfigMap, DownwardAPIVolumeFile, KeyToPath, Pod, ProjectedVolumeSource, Secret, Volume,
    VolumeProjection,
};

use super::mounted::Mounted;
use super::owners::Owners;
use super::tokens::Tokens;
use super::trust_bundles;
use crate::api::ObjectSource;
use crate::downward::{self, DownwardContext};
use crate::limits::{POD_PAYLOAD_BYTES, VOLUME_PAYLOAD_BYTES};

/// The default of `defaultMode`.
const MODE: i32 = 0o644;
/// The least space that a file takes.
const PAGE_BYTES: usize = 4_096;

/// One file of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PayloadFile {
    /// Its content.
    pub(crate) bytes: Vec<u8>,
    /// Its permission bits.
    pub(crate) mode: u32,
    /// The user it belongs to; none: root.
    pub(crate) owner: Option<u32>,
}

/// Files by their path in the volume.
pub(crate) type Payload = BTreeMap<String, PayloadFile>;

/// What the files of a volume are made from.
pub(super) struct Sources<'a> {
    pub(super) pod: &'a Pod,
    pub(super) downward_context: &'a DownwardContext,
    pub(super) source: &'a dyn ObjectSource,
    pub(super) tokens: &'a Tokens,
    pub(super) owners: Owners,
    /// Bytes that the pod's volumes have taken so far.
    pub(super) space: AtomicUsize,
}

/// A payload in the making.
#[derive(Default)]
struct Files {
    payload: Payload,
    /// Bytes added so far, also of files that later ones replaced.
    bytes: usize,
}

/// Gathers the files of a volume.
pub(super) async fn of_volume(
    from: &Sources<'_>,
    mounted: &mut Mounted,
    volume: &Volume,
) -> Result<Payload, String> {
    let too_much = || format!("the files of the pod's volumes exceed {POD_PAYLOAD_BYTES} bytes");
    if from.space.load(Ordering::Relaxed) > POD_PAYLOAD_BYTES {
        return Err(too_much());
    }
    let mut files = Files::default();
    if let Some(it) = &volume.config_map {
        let mode = it.default_mode.unwrap_or(MODE);
        let map = mounted.config_map(&it.name, from.source).await?;
        let items = it.items.as_ref();
        let wanted = Projection { name: &it.name, items, mode, optional: it.optional };
        add_config_map(&mut files, map.as_deref(), &wanted)?;
    } else if let Some(it) = &volume.secret {
        let mode = it.default_mode.unwrap_or(MODE);
        let name = it.secret_name.as_deref().unwrap_or_default();
        let secret = mounted.secret(name, from.source).await?;
        let items = it.items.as_ref();
        let wanted = Projection { name, items, mode, optional: it.optional };
        add_secret(&mut files, secret.as_deref(), &wanted)?;
    } else if let Some(it) = &volume.downward_api {
        let mode = it.default_mode.unwrap_or(MODE);
        add_downward(&mut files, from, it.items.as_deref().unwrap_or_default(), mode)?;
    } else if let Some(it) = &volume.projected {
        add_projected(&mut files, from, mounted, &volume.name, it).await?;
    }
    check(&files.payload)?;
    let space: usize = files.payload.values().map(|it| it.bytes.len().max(PAGE_BYTES)).sum();
    if from.space.fetch_add(space, Ordering::Relaxed) + space > POD_PAYLOAD_BYTES {
        return Err(too_much());
    }
    Ok(files.payload)
}

async fn add_projected(
    files: &mut Files,
    from: &Sources<'_>,
    mounted: &mut Mounted,
    volume: &str,
    projected: &ProjectedVolumeSource,
) -> Result<(), String> {
    let mode = projected.default_mode.unwrap_or(MODE);
    let guarded = |files: &mut Files, path: &str, bytes: &[u8]| {
        insert(files, path, bytes, mode)?;
        if let Some(file) = files.payload.get_mut(&cleaned(path)) {
            guard(file, from.owners);
        }
        Ok::<(), String>(())
    };
    for (index, it) in projected.sources.iter().flatten().enumerate() {
        if let Some(it) = &it.config_map {
            let map = mounted.config_map(&it.name, from.source).await?;
            let items = it.items.as_ref();
            let wanted = Projection { name: &it.name, items, mode, optional: it.optional };
            add_config_map(files, map.as_deref(), &wanted)?;
        } else if let Some(it) = &it.secret {
            let secret = mounted.secret(&it.name, from.source).await?;
            let items = it.items.as_ref();
            let wanted = Projection { name: &it.name, items, mode, optional: it.optional };
            add_secret(files, secret.as_deref(), &wanted)?;
        } else if let Some(it) = &it.downward_api {
            add_downward(files, from, it.items.as_deref().unwrap_or_default(), mode)?;
        } else if let Some(it) = &it.service_account_token {
            let token = from.tokens.get(from.pod, volume, it, from.source).await?;
            guarded(files, &it.path, token.as_bytes())?;
        } else if let Some(it) = &it.cluster_trust_bundle {
            let anchors = trust_bundles::anchors(&*mounted.bundles().await?, it)?;
            guarded(files, &it.path, anchors.as_bytes())?;
        } else if it.pod_certificate.is_some() {
            for (path, bytes) in &*mounted.certificate(volume, index).await? {
                guarded(files, path, bytes)?;
            }
        } else if *it != VolumeProjection::default() {
            return Err("this kind of projected source is not supported by this node".to_owned());
        }
    }
    Ok(())
}

/// Restricts a token or key to the pod's user or `fsGroup`, if it has either. Otherwise any user
/// may need to read it.
fn guard(token: &mut PayloadFile, owners: Owners) {
    token.owner = owners.user;
    if owners != Owners::default() {
        token.mode = 0o600;
    }
}

/// What a volume wants of one object.
struct Projection<'a> {
    name: &'a str,
    items: Option<&'a Vec<KeyToPath>>,
    mode: i32,
    optional: Option<bool>,
}

fn add_config_map(
    files: &mut Files,
    map: Option<&ConfigMap>,
    wanted: &Projection<'_>,
) -> Result<(), String> {
    let data = map.map(|map| {
        let texts = map.data.iter().flatten().map(|(key, text)| (key, text.as_bytes()));
        texts
            .chain(map.binary_data.iter().flatten().map(|(key, bytes)| (key, bytes.0.as_slice())))
            .collect()
    });
    let missing = "configmap references non-existent config key";
    add_keys(files, data.ok_or("configmap"), wanted, missing)
}

fn add_secret(
    files: &mut Files,
    secret: Option<&Secret>,
    wanted: &Projection<'_>,
) -> Result<(), String> {
    let data = secret.map(|secret| {
        secret.data.iter().flatten().map(|(key, bytes)| (key, bytes.0.as_slice())).collect()
    });
    add_keys(files, data.ok_or("secret"), wanted, "references non-existent secret key")
}

/// Adds an object's data; without the object, `data` says which kind there is none of.
fn add_keys(
    files: &mut Files,
    data: Result<BTreeMap<&String, &[u8]>, &str>,
    wanted: &Projection<'_>,
    missing: &str,
) -> Result<(), String> {
    let optional = wanted.optional.unwrap_or_default();
    let data = match data {
        Ok(data) => data,
        Err(_) if optional => return Ok(()),
        Err(kind) => return Err(format!("{kind} {:?} not found", wanted.name)),
    };
    let Some(items) = wanted.items.filter(|items| !items.is_empty()) else {
        for (key, bytes) in data {
            insert(files, key, bytes, wanted.mode)?;
        }
        return Ok(());
    };
    for item in items {
        match data.get(&item.key) {
            Some(bytes) => {
                insert(files, &item.path, bytes, item.mode.unwrap_or(wanted.mode))?;
            }
            None if optional => {}
            None => return Err(format!("{missing}: {}", item.key)),
        }
    }
    Ok(())
}

fn add_downward(
    files: &mut Files,
    from: &Sources<'_>,
    items: &[DownwardAPIVolumeFile],
    mode: i32,
) -> Result<(), String> {
    for item in items {
        let text = match (&item.field_ref, &item.resource_field_ref) {
            (Some(reference), _) => {
                downward::field(from.pod, from.downward_context, &reference.field_path)?
            }
            (None, Some(selector)) => {
                downward::resource(from.pod, from.downward_context, selector, None)?
            }
            (None, None) => return Err(format!("{}: no field is named", item.path)),
        };
        insert(files, &item.path, text.as_bytes(), item.mode.unwrap_or(mode))?;
    }
    Ok(())
}

fn insert(files: &mut Files, path: &str, bytes: &[u8], mode: i32) -> Result<(), String> {
    // Empty files count, too: their number is what costs.
    files.bytes += bytes.len().max(16);
    if files.bytes > VOLUME_PAYLOAD_BYTES {
        return Err(format!("payload is larger than {VOLUME_PAYLOAD_BYTES} bytes"));
    }
    let file = PayloadFile { bytes: bytes.to_vec(), mode: mode as u32 & 0o777, owner: None };
    files.payload.insert(cleaned(path), file);
    Ok(())
}

/// A relative path without empty parts and `.`. An absolute one stays, to be refused.
fn cleaned(path: &str) -> String {
    if path.starts_with('/') {
        return path.to_owned();
    }
    path.split('/').filter(|part| !matches!(*part, "" | ".")).collect::<Vec<_>>().join("/")
}

/// Refuses paths that would leave the volume or collide with the writer's own names.
fn check(files: &Payload) -> Result<(), String> {
    for path in files.keys() {
        if path.is_empty() || path.len() > 4_096 {
            return Err(format!("invalid path: must not be empty or too long: {path:.80}"));
        }
        if path.starts_with('/') {
            return Err(format!("invalid path: must be a relative path: {path}"));
        }
        if path.split('/').any(|part| part == ".." || part.len() > 255 || part.contains('\0')) {
            return Err(format!("invalid path: must not contain '..': {path}"));
        }
        if path.starts_with("..") {
            return Err(format!("invalid path: must not start with '..': {path}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_names_are_refused() {
        for path in
            ["..data", "./..data", "../x", "a/../../b", "/etc/passwd", "", "..2024/x", "a\0b"]
        {
            let mut files = Files::default();
            insert(&mut files, path, &[], MODE).unwrap();
            assert!(check(&files.payload).is_err(), "{path:?}");
        }
        let mut files = Files::default();
        insert(&mut files, "a/b..c", &[], MODE).unwrap();
        assert_eq!(check(&files.payload), Ok(()));
    }

    #[test]
    fn many_items_of_one_key_are_refused_before_they_are_copied() {
        let (key, value) = ("k".to_owned(), vec![0; 1 << 20]);
        let item =
            |n: usize| KeyToPath { user: None, key: key.clone(), mode: None, path: n.to_string() };
        let items = (0..200).map(item).collect();
        let wanted = Projection { name: "n", items: Some(&items), mode: MODE, optional: None };
        let mut files = Files::default();
        let added = add_keys(&mut files, Ok([(&key, value.as_slice())].into()), &wanted, "");
        assert_eq!(added.unwrap_err(), "payload is larger than 3145728 bytes");
        assert_eq!(files.payload.len(), 3);
    }

    #[test]
    fn a_token_is_for_its_pods_user_or_group_if_the_pod_names_one() {
        let cases = [
            (None, None, (0o644, None)),
            (Some(7), None, (0o600, Some(7))),
            (None, Some(9), (0o600, None)),
            (Some(7), Some(9), (0o600, Some(7))),
        ];
        for (user, group, wanted) in cases {
            let mut file = PayloadFile { bytes: Vec::new(), mode: 0o644, owner: None };
            guard(&mut file, Owners { user, group });
            assert_eq!((file.mode, file.owner), wanted, "{user:?} {group:?}");
        }
    }

    #[test]
    fn listed_items_must_exist_unless_optional() {
        let key = "a".to_owned();
        let data: BTreeMap<&String, &[u8]> = [(&key, b"1".as_slice())].into();
        let item = |key: &str| KeyToPath {
            user: None,
            key: key.to_owned(),
            mode: None,
            path: "x/y".to_owned(),
        };
        let mut files = Files::default();
        let mut add = |data: Result<_, &str>, key: &str, optional| {
            let items = vec![item(key)];
            let optional = Some(optional);
            let wanted = Projection { name: "n", items: Some(&items), mode: MODE, optional };
            add_keys(&mut files, data, &wanted, "references non-existent secret key")
        };
        assert_eq!(add(Ok(data.clone()), "a", false), Ok(()));
        let missing = "references non-existent secret key: b".to_owned();
        assert_eq!(add(Ok(data.clone()), "b", false), Err(missing));
        assert_eq!(add(Ok(data), "b", true), Ok(()));
        assert_eq!(add(Err("secret"), "a", false), Err("secret \"n\" not found".to_owned()));
        assert_eq!(add(Err("secret"), "a", true), Ok(()));
        assert_eq!(files.payload["x/y"].bytes, b"1");
    }
}
