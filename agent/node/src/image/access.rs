//! Which pods may use an image that is already on the node (KEP-2535).
//!
//! Each pull is recorded with the login that it succeeded with. A pod that has none of an image's
//! recorded logins must pull it itself, which leaves the decision to the registry.
// Differs from Kubernetes: an image that was never pulled with a secret is open under all of its names.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::keyring::{Login, SecretId};
use super::{reference, write_private};
use crate::digest::hex_sha256;
use crate::runtime::{Image, Runtime};

/// The records' file in the agent's directory.
pub(crate) const FILE: &str = "image-pulls.json";
/// Secrets that are remembered for one image; the oldest is forgotten first.
const SECRETS_MAX: usize = 100;

/// The fields of `KubeletConfiguration` that say which images are checked.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Verification {
    #[serde(rename = "imagePullCredentialsVerificationPolicy")]
    policy: Policy,
    /// Repositories, or prefixes of them that end in `/*`.
    #[serde(rename = "preloadedImagesVerificationAllowlist")]
    allowlist: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
enum Policy {
    NeverVerify,
    #[default]
    #[serde(alias = "")]
    NeverVerifyPreloadedImages,
    NeverVerifyAllowlistedImages,
    AlwaysVerify,
}

impl Verification {
    fn exempts_preloaded(&self, repository: &str) -> bool {
        let is_listed = |entry: &String| match entry.strip_suffix('*') {
            Some(prefix) => repository.starts_with(prefix),
            None => entry == repository,
        };
        match self.policy {
            Policy::NeverVerify | Policy::NeverVerifyPreloadedImages => true,
            Policy::NeverVerifyAllowlistedImages => self.allowlist.iter().any(is_listed),
            Policy::AlwaysVerify => false,
        }
    }
}

/// Who may use an image under the name of one repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Access {
    /// It was pulled without a login or with the node's.
    everyone: bool,
    /// With the hash of the login that each had.
    secrets: Vec<(SecretId, String)>,
}

impl Access {
    /// Whether the login is a recorded one, or has replaced it in its Secret.
    pub(crate) fn admits(&self, login: &Login) -> bool {
        let (Some(secret), hash) = (&login.secret, hash(login)) else { return false };
        self.secrets.iter().any(|(known, known_hash)| known == secret || *known_hash == hash)
    }

    /// Whether a Secret of this name is recorded: all there is to go by while the API is down.
    pub(crate) fn knows(&self, namespace: &str, name: &str) -> bool {
        self.secrets.iter().any(|(known, _)| known.namespace == namespace && known.name == name)
    }
}

fn hash(login: &Login) -> String {
    let auth = &login.auth;
    let all = [&auth.username, &auth.password, &auth.identity_token, &auth.registry_token];
    hex_sha256(format!("{all:?}").as_bytes())
}

/// A pull with a secret whose outcome is not recorded. Its image must not pass for a preloaded one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
struct Intent {
    /// The id of the image that had the name before.
    before: Option<String>,
    #[serde(skip)]
    running: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
struct Records {
    /// By image id and repository.
    pulled: BTreeMap<String, BTreeMap<String, Access>>,
    /// By the name that the runtime will list.
    intents: BTreeMap<String, Intent>,
}

impl Records {
    fn access(&mut self, id: &str, name: &str) -> &mut Access {
        let repositories = self.pulled.entry(id.to_owned()).or_default();
        repositories.entry(reference::repository(name).to_owned()).or_default()
    }

    /// The name under which an unrecorded pull has brought the image, if one has.
    fn intended<'a>(&self, image: &'a Image) -> Option<&'a String> {
        let is_new = |intent: &Intent| intent.before.as_ref() != Some(&image.id);
        let mut names = image.tags.iter().chain(&image.digests);
        names.find(|name| self.intents.get(*name).is_some_and(is_new))
    }

    fn settle(&mut self, images: &[Image]) {
        self.pulled.retain(|id, _| images.iter().any(|image| image.id == *id));
        for image in images {
            if let Some(name) = self.intended(image) {
                self.access(&image.id, name);
            }
        }
        self.intents.retain(|_, intent| intent.running > 0);
    }
}

/// The pulls of one node. `Default` keeps them in memory only.
#[derive(Default)]
pub(crate) struct Pulls {
    file: Option<PathBuf>,
    records: Mutex<Records>,
}

/// Marks a pull as running for as long as it lives.
pub(crate) struct Running<'a>(&'a Pulls, String);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        if let Some(intent) = self.0.records.lock().intents.get_mut(&self.1) {
            intent.running -= 1;
        }
    }
}

impl Pulls {
    /// Reads the records. If they are damaged, each pulled one of `images` has to be pulled again.
    pub(crate) fn open(file: PathBuf, images: &[Image]) -> Self {
        let read = std::fs::read(&file).and_then(|it| Ok(serde_json::from_slice::<Records>(&it)?));
        let mut records = read.unwrap_or_else(|error| {
            let mut records = Records::default();
            if error.kind() != io::ErrorKind::NotFound {
                tracing::error!(file = %file.display(), %error, "images will be pulled again");
                for image in images {
                    for name in &image.digests {
                        records.access(&image.id, name);
                    }
                }
            }
            records
        });
        records.settle(images);
        Self { file: Some(file), records: Mutex::new(records) }
    }

    /// Who may use `image` under the name `full`; `None` if every pod may.
    pub(crate) fn restriction(
        &self,
        verification: &Verification,
        full: &str,
        image: &Image,
    ) -> Option<Access> {
        if verification.policy == Policy::NeverVerify {
            return None;
        }
        let (records, repository) = (self.records.lock(), reference::repository(full));
        let pulled = records.pulled.get(&image.id);
        if let Some(access) = pulled.and_then(|it| it.get(repository)) {
            return (!access.everyone).then(|| access.clone());
        }
        let is_open = pulled.is_none_or(|all| all.values().all(|it| it.everyone))
            && records.intended(image).is_none()
            && verification.exempts_preloaded(repository);
        (!is_open).then(Access::default)
    }

    /// Announces a pull of `full` with a secret. `before` is the image that has this name now.
    pub(crate) fn begin(&self, full: &str, before: Option<&Image>) -> io::Result<Running<'_>> {
        let name = match full.split_once('@') {
            Some((_, digest)) => format!("{}@{digest}", reference::repository(full)),
            None => full.to_owned(),
        };
        let written = self.change(|records| {
            let new = Intent { before: before.map(|it| it.id.clone()), running: 0 };
            records.intents.entry(name.clone()).or_insert(new).running += 1;
        });
        let running = Running(self, name);
        written.map(|()| running)
    }

    /// Records that `login`, or none, gives access to the image `id` under the name `full`.
    pub(crate) fn grant(&self, id: &str, full: &str, login: Option<&Login>) -> io::Result<()> {
        let secret = login.and_then(|login| Some((login.secret.clone()?, hash(login))));
        self.change(|records| {
            let access = records.access(id, full);
            match secret {
                None => *access = Access { everyone: true, secrets: Vec::new() },
                Some(secret) if access.everyone || access.secrets.contains(&secret) => {}
                Some(secret) => {
                    access.secrets.drain(..access.secrets.len().saturating_sub(SECRETS_MAX - 1));
                    access.secrets.push(secret);
                }
            }
        })
    }

    /// Forgets images that are gone, and pulls that have ended.
    pub(crate) async fn settle(&self, runtime: &dyn Runtime) {
        let before = self.records.lock().clone();
        let Ok(images) = runtime.images().await else { return };
        let written = self.change(|records| {
            // Otherwise a pull has ended meanwhile, and the list may lack its image.
            if *records == before {
                records.settle(&images);
            }
        });
        if let Err(error) = written {
            tracing::warn!(%error, "cannot write the image pull records");
        }
    }

    fn change(&self, edit: impl FnOnce(&mut Records)) -> io::Result<()> {
        let mut records = self.records.lock();
        let before = records.clone();
        edit(&mut records);
        match &self.file {
            Some(file) if *records != before => {
                write_private(file, &serde_json::to_vec(&*records)?)
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::keyring;

    const NAME: &str = "reg.example/app:1";

    fn image(id: &str) -> Image {
        let digests = vec!["reg.example/app@sha256:1".to_owned()];
        Image { id: id.to_owned(), tags: vec![NAME.to_owned()], digests, ..Image::default() }
    }

    fn login(uid: &str, password: &str) -> Login {
        let config = serde_json::json!({"auths": {"reg.example": {"password": password}}});
        let mut login = keyring::of_config(config.to_string().as_bytes()).unwrap().remove(0);
        login.secret = Some(SecretId { uid: uid.to_owned(), ..SecretId::default() });
        login
    }

    fn restriction(pulls: &Pulls, id: &str) -> Option<Access> {
        pulls.restriction(&Verification::default(), NAME, &image(id))
    }

    #[test]
    fn a_private_image_needs_the_same_login_or_the_same_secret() {
        let folder = tempfile::tempdir().unwrap();
        let open = || Pulls::open(folder.path().join(FILE), &[image("a"), image("preloaded")]);
        open().grant("a", NAME, Some(&login("one", "right"))).unwrap();
        let access = restriction(&open(), "a").unwrap();
        assert!(access.admits(&login("two", "right")) && access.admits(&login("one", "rotated")));
        assert!(!access.admits(&login("two", "wrong")));
        assert!(restriction(&open(), "preloaded").is_none());
        open().grant("a", NAME, None).unwrap();
        assert!(restriction(&open(), "a").is_none());

        std::fs::write(folder.path().join(FILE), "{").unwrap();
        assert_eq!(restriction(&open(), "a"), Some(Access::default()));
    }

    #[test]
    fn an_interrupted_pull_restricts_its_image_but_not_a_preloaded_one() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join(FILE);
        let pulls = Pulls::open(file.clone(), &[]);
        let _running = pulls.begin(NAME, Some(&image("old"))).unwrap();
        for pulls in [&pulls, &Pulls::open(file, &[image("new")])] {
            assert!(restriction(pulls, "new").is_some() && restriction(pulls, "old").is_none());
        }
    }

    #[test]
    fn the_policy_says_which_images_are_checked() {
        let pulls = Pulls::default();
        pulls.grant("private", NAME, Some(&login("one", "right"))).unwrap();
        for (policy, list, expected) in [
            (Policy::NeverVerify, "", [false, false]),
            (Policy::NeverVerifyAllowlistedImages, "reg.example/*", [true, false]),
            (Policy::NeverVerifyAllowlistedImages, "reg.example/ap", [true, true]),
            (Policy::AlwaysVerify, "", [true, true]),
        ] {
            let verification = Verification { policy, allowlist: vec![list.to_owned()] };
            let is_checked = |id| pulls.restriction(&verification, NAME, &image(id)).is_some();
            assert_eq!(["private", "preloaded"].map(is_checked), expected, "{policy:?} {list}");
        }
    }
}
