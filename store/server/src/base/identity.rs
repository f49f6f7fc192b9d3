//! Derives member and cluster ids as etcd does, and persists them.
//!
//! A member with data reads its ids from the data directory; the `initial_*` settings apply only to
//! a new one.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kijabi_disk::small;
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};

use crate::base::history_id::HistoryId;
use crate::base::ids::MemberId;
use crate::config::Config;

/// A member's identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Identity {
    pub(crate) cluster_id: u64,
    pub(crate) member_id: MemberId,
    /// Whether it joined an existing cluster. Such a member never bootstraps one.
    #[serde(default)]
    pub(crate) joined: bool,
    #[serde(default)]
    pub(crate) history: HistoryId,
}

/// A member's entry in the Raft membership: the part of its row in the members table that
/// configuration changes set.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[allow(clippy::struct_field_names, reason = "it is etcd's name")]
pub(crate) struct Peer {
    /// Set only for initial members. Others publish their name when they start.
    pub(crate) name: String,
    /// Where the other members reach it.
    pub(crate) peer_urls: Vec<String>,
    /// Whether it was added as a learner. Other members are Raft learners too until they have
    /// caught up (`cluster/voters.rs`), so `false` does not imply a Raft voter.
    pub(crate) learner: bool,
}

/// Why the identity cannot be determined.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IdentityError {
    #[error("{0}")]
    Config(String),
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error(
        "{} was written by a newer version of Kijabi (format {found}; this one knows {FORMAT}): start that version, \
         or restore a snapshot with this one",
        dir.display()
    )]
    Newer { dir: PathBuf, found: u32 },
}

/// The identity file. `format` covers the whole member directory: increment it for any change that
/// older versions would misread.
#[derive(serde::Serialize, serde::Deserialize)]
struct IdentityFile {
    #[serde(default = "first_format")]
    format: u32,
    #[serde(flatten)]
    identity: Identity,
}

const FILE: &str = "identity";
/// The newest supported format. Only a store that is fenced, or is or was a standby, has it.
const FORMAT: u32 = 2;
/// Held while the file is read and written again.
static SAVING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

/// The format of files without the field.
fn first_format() -> u32 {
    1
}

/// The members of a new cluster by id.
pub(crate) fn initial_members(config: &Config) -> BTreeMap<MemberId, Peer> {
    let is_discovered = crate::config::discovery::is_discovered(config);
    let members = config.initial_members().into_iter().map(|(name, peer_urls)| {
        let id = member_id(&peer_urls, &config.initial_cluster_token);
        // SRV records have no names, and the first entry must be the same on all members.
        let name = if is_discovered { String::new() } else { name };
        (id, Peer { name, peer_urls, learner: false })
    });
    members.collect()
}

/// Reads the identity from the data directory; `None` if that is new.
pub(crate) fn load(dir: &Path) -> Result<Option<Identity>, IdentityError> {
    Ok(load_file(dir)?.map(|stored| stored.identity))
}

fn load_file(dir: &Path) -> Result<Option<IdentityFile>, IdentityError> {
    let Some(bytes) = small::load(&dir.join(FILE))? else { return Ok(None) };
    let stored: IdentityFile = serde_json::from_slice(&bytes).map_err(std::io::Error::other)?;
    if stored.format > FORMAT {
        return Err(IdentityError::Newer { dir: dir.to_owned(), found: stored.format });
    }
    Ok(Some(stored))
}

/// Writes the identity to the data directory, whose format stays.
pub(crate) fn save(dir: &Path, identity: Identity) -> Result<(), IdentityError> {
    let _saving = SAVING.lock();
    let format = load_file(dir).ok().flatten().map_or_else(first_format, |stored| stored.format);
    save_file(dir, &IdentityFile { format, identity })
}

/// Whether the directory has the first format, which all versions read.
pub(crate) fn is_ordinary(dir: &Path) -> bool {
    matches!(load_file(dir), Ok(Some(stored)) if stored.format == first_format())
}

/// Gives the directory the first format, or the newest.
pub(crate) fn set_ordinary(dir: &Path, is_ordinary: bool) -> Result<(), IdentityError> {
    let _saving = SAVING.lock();
    let format = if is_ordinary { first_format() } else { FORMAT };
    match load_file(dir)? {
        Some(stored) if stored.format != format => {
            save_file(dir, &IdentityFile { format, ..stored })
        }
        _ => Ok(()),
    }
}

fn save_file(dir: &Path, stored: &IdentityFile) -> Result<(), IdentityError> {
    let bytes = serde_json::to_vec(stored).map_err(std::io::Error::other)?;
    Ok(small::save(&dir.join(FILE), &bytes)?)
}

/// The identity of an initial member. `Config::check_bootstrap` must have passed.
pub(crate) fn for_initial_member(config: &Config) -> Identity {
    let (members, token) = (config.initial_members(), &config.initial_cluster_token);
    let ids = members.values().map(|urls| member_id(urls, token));
    let local_urls = members.get(&config.name).map_or(&[][..], Vec::as_slice);
    Identity {
        cluster_id: cluster_id(ids),
        member_id: member_id(local_urls, token),
        joined: false,
        history: HistoryId::INITIAL,
    }
}

/// The id that etcd gives a member added at this time: it hashes the time instead of the token.
pub(crate) fn added_member_id(peer_urls: &[String], unix_seconds: u64) -> MemberId {
    member_id(peer_urls, &unix_seconds.to_string())
}

/// etcd's member id: the first bytes of SHA-1 over the sorted peer URLs and the token.
fn member_id(peer_urls: &[String], token: &str) -> MemberId {
    let mut urls = peer_urls.to_vec();
    urls.sort();
    MemberId(first_bytes_of_sha1(&[urls.concat().as_bytes(), token.as_bytes()]))
}

/// etcd's cluster id: the first bytes of SHA-1 over the members' ids.
fn cluster_id(member_ids: impl Iterator<Item = MemberId>) -> u64 {
    let mut ids: Vec<MemberId> = member_ids.collect();
    ids.sort_unstable();
    let bytes: Vec<u8> = ids.iter().flat_map(|id| id.0.to_be_bytes()).collect();
    first_bytes_of_sha1(&[&bytes])
}

fn first_bytes_of_sha1(parts: &[&[u8]]) -> u64 {
    let mut context = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    for part in parts {
        context.update(part);
    }
    let mut first = [0; 8];
    first.copy_from_slice(&context.finish().as_ref()[..8]);
    u64::from_be_bytes(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_the_ones_etcd_derives() {
        let config = Config::default();
        let members = initial_members(&config);
        assert_eq!(members.keys().copied().collect::<Vec<_>>(), [MemberId(0x8e9e_05c5_2164_694d)]);
        let identity = for_initial_member(&config);
        assert_eq!(identity.cluster_id, 0xcdf8_1819_4e3a_8c32);
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load(dir.path()).unwrap(), None);
        save(dir.path(), identity).unwrap();
        assert_eq!(load(dir.path()).unwrap(), Some(identity));
    }

    #[test]
    fn missing_format_means_1_and_a_newer_one_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(FILE);
        small::save(&file, br#"{"cluster_id":18446744073709551615,"member_id":2}"#).unwrap();
        let first =
            Identity { cluster_id: u64::MAX, member_id: MemberId(2), ..Identity::default() };
        assert_eq!(load(dir.path()).unwrap(), Some(first));
        small::save(&file, br#"{"format":3,"cluster_id":1,"member_id":2,"more":[]}"#).unwrap();
        let error = load(dir.path()).unwrap_err().to_string();
        assert!(error.contains("a newer version of Kijabi (format 3; this one knows 2)"));
    }

    #[test]
    fn added_member_id_depends_on_urls_and_time() {
        let urls = ["http://10.0.0.1:2380".to_owned(), "http://10.0.0.1:2381".to_owned()];
        // SHA-1 of "http://10.0.0.1:2380http://10.0.0.1:23811700000000".
        assert_eq!(added_member_id(&urls, 1_700_000_000), MemberId(0x549f_0f24_6ee6_4f12));
        assert_ne!(added_member_id(&urls, 1_700_000_001), MemberId(0x549f_0f24_6ee6_4f12));
    }
}
