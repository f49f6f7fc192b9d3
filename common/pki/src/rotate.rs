//! Replaces a CA in a PKI directory, in stages that each leave the directory usable.
//!
//! The certificate file is a bundle, and the CA that signs is the one that the key belongs to, so
//! writing the key is the switch. The replaced files are kept as `NAME.ID.old`. `NAME.cross` has the
//! new CA signed by the old one: a server that sends it along is verified by those who know only the
//! old one.

use std::path::{Path, PathBuf};

use rcgen::KeyIdMethod;
use serde::{Deserialize, Serialize};

use crate::issue::{self, Authority};
use crate::key::pem_block;
use crate::sign::{self, Signer, bundle, certificates};
use crate::{KeyCert, PkiError, files};

/// How many earlier CAs stay linked by cross-signed certificates.
const CROSS_MAX: usize = 3;

/// How far a rotation is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// Old and new are accepted; the old one is used.
    Add,
    /// Both are accepted; the new one is used.
    Switch,
    /// Only the new one is accepted.
    Drop,
}

/// The replacement of one CA. It is the same on all machines that share the CA.
#[derive(Clone, Serialize, Deserialize)]
pub struct Replacement {
    /// The CA's files in the directory without their extension, such as `etcd/ca`.
    pub stem: String,
    /// Whether the old CA was supplied and not generated.
    pub was_supplied: bool,
    /// The new certificate, which its chain may follow.
    pub cert_pem: String,
    id: i64,
    old_pem: String,
    key_pem: String,
    cross_pem: String,
}

impl std::fmt::Debug for Replacement {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replacement").field("stem", &self.stem).finish_non_exhaustive()
    }
}

impl Replacement {
    /// Prepares to replace the CA `stem` of `dir` by the one of that name in `from`, or by a new
    /// one. Nothing is written.
    pub fn plan(dir: &Path, stem: &str, from: Option<&Path>) -> Result<Self, PkiError> {
        let (id, old) = (issue::now_seconds(), Authority::read(dir, stem)?);
        let new = match from {
            Some(from) => read(from, stem)?,
            None if stem == "ca" => issue::new_ca(&format!("kubernetes@{id}"))?,
            None => issue::new_ca(&format!("{}@{id}", stem.replace('/', "-")))?,
        };
        let path = from.unwrap_or(dir).join(format!("{stem}.crt"));
        let wrong = |why: String| PkiError::Content { path: path.clone(), why };
        let signer = Signer::from_pem(&new.cert_pem, &new.key_pem).map_err(wrong)?;
        let chain = certificates(&new.cert_pem).map_err(wrong)?;
        if let Some(why) = validate_new_ca(&signer, &chain, &old.signer) {
            return Err(wrong(why.into()));
        }
        let mut params = issue::ca_params(id, signer.not_after()).map_err(wrong)?;
        if let Some(key_id) = &signer.key_id {
            params.key_identifier_method = KeyIdMethod::PreSpecified(key_id.clone());
        }
        let cross = old.signer.sign(params, &signer.subject, &signer.key).map_err(wrong)?;
        let earlier = &old.cross[..old.cross.len().min(CROSS_MAX - 1)];
        Ok(Self {
            stem: stem.to_owned(),
            was_supplied: !sign::parse(&old.signer.der).is_some_and(|it| issue::is_own_ca(&it)),
            cert_pem: bundle(&chain),
            id,
            old_pem: pem_block("CERTIFICATE", &old.signer.der),
            key_pem: new.key_pem,
            cross_pem: cross + &bundle(earlier),
        })
    }

    /// The replacement that `dir` has switched to and whose old CA it still trusts, if there is one.
    pub fn unfinished(dir: &Path, stem: &str) -> Result<Option<Self>, PkiError> {
        let (found, signer) = (read(dir, stem)?, Authority::read(dir, stem)?.signer);
        let (path, cert_pem) =
            (dir.join(format!("{stem}.crt")), pem_block("CERTIFICATE", &signer.der));
        let wrong = |why: String| PkiError::Content { path: path.clone(), why };
        let trusted = certificates(&found.cert_pem).map_err(wrong)?;
        let beside = std::fs::read_dir(path.parent().unwrap_or(dir));
        let retired = beside.map_err(|it| wrong(it.to_string()))?.flatten().filter_map(|entry| {
            let (name, start) = (entry.path(), format!("{}.", path.display()));
            let id = name.to_str()?.strip_prefix(&start)?.strip_suffix(".old")?.parse().ok()?;
            let old_pem = std::fs::read_to_string(name).ok()?;
            let [old] = &certificates(&old_pem).ok()?[..] else { return None };
            // A root stays above its intermediate CA.
            let is_left = *old != signer.der && !sign::is_issued_by(&cert_pem, &old_pem);
            (is_left && trusted.contains(old)).then_some((id, old_pem))
        });
        Ok(retired.max().map(|(id, old_pem)| Self {
            stem: stem.to_owned(),
            was_supplied: false,
            cert_pem,
            id,
            old_pem,
            key_pem: found.key_pem,
            cross_pem: files::require(&dir.join(format!("{stem}.cross"))).unwrap_or_default(),
        }))
    }

    /// The files to write, in this order, to bring `dir` to `stage`; none if it is there or beyond.
    pub fn writes(&self, dir: &Path, stage: Stage) -> Result<Vec<(PathBuf, String)>, PkiError> {
        let path = |ending: &str| dir.join(format!("{}.{ending}", self.stem));
        let wrong = |why: String| PkiError::Content { path: path("crt"), why };
        let (found, signer) = (read(dir, &self.stem)?, Authority::read(dir, &self.stem)?.signer);
        let old = certificates(&self.old_pem).map_err(wrong)?.swap_remove(0);
        let new = certificates(&self.cert_pem).map_err(wrong)?;
        if signer.der != old && signer.der != new[0] {
            return Err(wrong("this is neither the CA that is replaced nor the new one".into()));
        }
        let (mut all, mut writes) = (certificates(&found.cert_pem).map_err(wrong)?, Vec::new());
        if !all.contains(&new[0]) {
            all.retain(|one| !new.contains(one));
            all.extend(new.iter().cloned());
            writes.push((path("crt"), bundle(&all)));
        }
        if stage >= Stage::Switch && signer.der == old {
            writes.push((path(&format!("crt.{}.old", self.id)), self.old_pem.clone()));
            // With the same key for both, this is reached again after the key was written.
            let aside = path(&format!("key.{}.old", self.id));
            writes.extend((!aside.exists()).then_some((aside, found.key_pem)));
            writes.push((path("cross"), self.cross_pem.clone()));
            writes.push((path("key"), self.key_pem.clone()));
        }
        let stays = |one: &&Vec<u8>| !new.contains(one) && (stage < Stage::Drop || **one != old);
        let wanted: Vec<_> = new.iter().chain(all.iter().filter(stays)).cloned().collect();
        if stage >= Stage::Switch && wanted != all {
            writes.push((path("crt"), bundle(&wanted)));
        }
        Ok(writes)
    }

    /// A bundle in PEM without the old CA; `None` if that leaves it as it is, or empty.
    pub fn without_old(&self, pem: &str) -> Option<String> {
        let (all, old) = (certificates(pem).ok()?, certificates(&self.old_pem).ok()?);
        let rest: Vec<_> = all.iter().filter(|one| !old.contains(one)).cloned().collect();
        (!rest.is_empty() && rest.len() < all.len()).then(|| bundle(&rest))
    }
}

fn validate_new_ca(new: &Signer, chain: &[Vec<u8>], old: &Signer) -> Option<&'static str> {
    let cert = sign::parse(&new.der)?;
    let usage = cert.key_usage().ok().flatten();
    let now = issue::now_seconds();
    if chain[0] != new.der {
        Some("the CA must be the first certificate of the file")
    } else if new.der == old.der {
        Some("this CA is in use already")
    } else if usage.is_some_and(|usage| !usage.value.key_cert_sign()) {
        Some("its key usage does not allow signing certificates")
    } else if new.not_after() <= now || cert.validity().not_before.timestamp() > now {
        Some("it has expired or is not valid yet")
    } else if new.subject == old.subject && new.key_id.is_none() {
        Some("it has the name of the old CA and no subject key identifier to tell them apart")
    } else {
        None
    }
}

fn read(dir: &Path, stem: &str) -> Result<KeyCert, PkiError> {
    let text = |ending: &str| files::require(&dir.join(format!("{stem}.{ending}")));
    Ok(KeyCert { cert_pem: text("crt")?, key_pem: text("key")? })
}
