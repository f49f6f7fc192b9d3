//! Enforces an Ingress's source ranges and basic authentication.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, header};
use k8s_openapi::api::core::v1::Secret;
use kijabi_common::tasks;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;
use tokio::sync::{Mutex, Semaphore};

use crate::annotations::Settings;
use crate::failure::Failure;
use crate::htpasswd::Hash;
use crate::limits::{HASH_WAIT_MAX, HASHES_MAX, PASSWORD_BYTES_MAX};

static HASHING: Semaphore = Semaphore::const_new(HASHES_MAX);

/// The users in a Secret.
#[derive(Debug, Default)]
pub(crate) struct Users {
    by_name: BTreeMap<Vec<u8>, Arc<User>>,
    /// One hash at a time, so that guessing at one Ingress does not starve the others.
    turn: Arc<Mutex<()>>,
    /// Why some entries cannot be used.
    pub(crate) unusable: Vec<String>,
}

#[derive(Debug)]
struct User {
    hash: Hash,
    /// SHA-256 of the verified password, which avoids repeating the slow hash.
    verified: OnceLock<[u8; 32]>,
}

impl Users {
    pub(crate) fn read(secret: &Secret, is_map: bool) -> Result<Self, String> {
        let mut users = Self::default();
        let mut data = secret.data.iter().flatten();
        if is_map {
            data.for_each(|(name, hash)| users.add(name, &String::from_utf8_lossy(&hash.0)));
        } else {
            let (_, file) = data.find(|(key, _)| *key == "auth").ok_or("it has no key auth")?;
            let file = String::from_utf8_lossy(&file.0);
            let lines = file.lines().filter(|line| !line.starts_with('#'));
            for (name, rest) in lines.filter_map(|line| line.split_once(':')) {
                users.add(name, rest.split(':').next().unwrap_or_default());
            }
        }
        if users.by_name.is_empty() {
            return Err(users.unusable.pop().unwrap_or_else(|| "it has no user".to_owned()));
        }
        Ok(users)
    }

    fn add(&mut self, name: &str, hash: &str) {
        match Hash::parse(hash.trim_end()) {
            Ok(hash) => {
                let user = Arc::new(User { hash, verified: OnceLock::new() });
                self.by_name.entry(name.as_bytes().to_vec()).or_insert(user);
            }
            Err(error) => self.unusable.push(format!("user {name} has {error}")),
        }
    }

    async fn admit(&self, headers: &HeaderMap) -> Result<bool, Failure> {
        let Some((name, password)) = credentials(headers) else { return Ok(false) };
        let Some(user) = self.by_name.get(&name).cloned() else { return Ok(false) };
        let digest: [u8; 32] = Sha256::digest(&password).into();
        let is_known = |user: &User| user.verified.get().is_some_and(|it| it.ct_eq(&digest).into());
        if is_known(&user) {
            return Ok(true);
        }
        let turn = async { (self.turn.clone().lock_owned().await, HASHING.acquire().await) };
        let turn = tokio::time::timeout(HASH_WAIT_MAX, turn).await;
        let turn = turn.map_err(|_| Failure::AuthBusy)?;
        // A browser's first requests arrive concurrently.
        if is_known(&user) {
            return Ok(true);
        }
        let checking = tasks::blocking(move || {
            let _turn = turn;
            let is_right = user.hash.matches(&password);
            if is_right {
                user.verified.get_or_init(|| digest);
            }
            is_right
        });
        Ok(checking.await.unwrap_or(false))
    }
}

fn credentials(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
    let (scheme, encoded) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let decoded = STANDARD.decode(encoded.trim()).ok()?;
    let mut parts = decoded.splitn(2, |byte| *byte == b':');
    let (name, password) = (parts.next()?, parts.next()?);
    (scheme.eq_ignore_ascii_case("basic") && password.len() <= PASSWORD_BYTES_MAX)
        .then(|| (name.to_vec(), password.to_vec()))
}

/// Checks a client against the rules. A denied range takes precedence over an allowed one.
pub(crate) async fn check(
    settings: &Settings,
    users: Option<&Users>,
    client: IpAddr,
    headers: &HeaderMap,
) -> Result<(), Failure> {
    let is_denied = settings.denied.iter().any(|range| range.contains(&client));
    let is_listed = !is_denied && settings.allowed.iter().any(|range| range.contains(&client));
    let is_forbidden = is_denied || (!is_listed && !settings.allowed.is_empty());
    let Some(users) = users else {
        return if is_forbidden { Err(Failure::Forbidden) } else { Ok(()) };
    };
    if is_forbidden && !settings.satisfies_any {
        return Err(Failure::Forbidden);
    }
    if (is_listed && settings.satisfies_any) || users.admit(headers).await? {
        return Ok(());
    }
    Err(Failure::Unauthorized(settings.realm.clone()))
}
