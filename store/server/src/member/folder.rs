//! What is in a data folder before a member starts on it.
//!
//! Owns: telling a member's folder from everything else, so that no empty store begins where
//! somebody's data is. Must not know: how data is taken over. A newcomer's trap: looking changes
//! nothing, so a folder that is refused is as it was, without so much as a lock file.

use std::io;
use std::path::{Path, PathBuf};

use kijabi_disk::lock::DataDir;
use kijabi_disk::{etcd_wal, wal};

use super::cause::Cause;
use crate::backup::takeover::{self, ABANDONED, KEPT};
use crate::backup::{PLACE, STAGING};
use crate::config::Config;
use crate::files::{ASIDE, Files};
use crate::identity::{self, IdentityError};
use crate::repair::Contacts;

/// A folder that no member starts on; the text says what to do.
#[derive(Debug, thiserror::Error)]
#[error("data directory {}: {what}", dir.display())]
pub(super) struct FolderError {
    dir: PathBuf,
    what: String,
}

/// What a member can start on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Found {
    /// A member of ours, or a place for one.
    Usual,
    /// The data of an etcd member.
    Etcds,
    /// The same, taken over but for the last step.
    TakenOver,
}

/// What a data folder may have besides. For anything else there is a warning, as in etcd.
const KNOWN: [&str; 7] =
    [PLACE, STAGING, KEPT, "member.replaced", "LOCK", "fixtures", "lost+found"];

/// Looks into the data folder.
pub(super) fn look(config: &Config) -> Result<Found, Cause> {
    let dir = &config.data_dir;
    let refuse = |what: String| Err(Cause::Folder(FolderError { dir: dir.clone(), what }));
    let member = dir.join(PLACE);
    // One of a newer version is refused before anything is opened.
    if member.join("identity").exists() && identity::load(&member)?.is_some() {
        return Ok(Found::Usual);
    }
    let names = names(dir);
    let has = |name: &str| names.iter().any(|found| found == name);
    if has(STAGING) && !has(PLACE) {
        if names.iter().any(|name| name.starts_with(KEPT)) {
            return Ok(Found::TakenOver);
        }
        return refuse("a restore or an import into it was interrupted: run it again".to_owned());
    }
    let wal_dir = config.wal_dir.clone().unwrap_or_else(|| member.join("wal"));
    let logs = self::names(&wal_dir);
    let is_etcds = member.join("snap").join("db").is_file();
    // One that is being taken over has both logs for a while.
    if logs.iter().any(|name| wal::is_file_name(name)) && !(is_etcds && has(STAGING)) {
        return refuse(format!(
            "there is a member's log in {}, but {} is missing: restore all of it, or remove the log and {} to start afresh",
            wal_dir.display(),
            member.join("identity").display(),
            member.display()
        ));
    }
    if is_etcds {
        return Ok(Found::Etcds);
    }
    if logs.iter().any(|name| etcd_wal::is_file_name(name)) {
        return refuse(format!(
            "there is an etcd member's log in {}, but {} is missing: restore all of it, or remove the log to start afresh",
            wal_dir.display(),
            member.join("snap").join("db").display()
        ));
    }
    match foreign(dir, &names) {
        Some(what) if !has(PLACE) => refuse(what),
        _ => Ok(Found::Usual),
    }
}

/// What another program's folder is, as far as it can be told, and what to do.
fn foreign(dir: &Path, names: &[String]) -> Option<String> {
    let has = |name: &str| names.iter().any(|found| found == name);
    if has("proxy") {
        let proxy = dir.join("proxy");
        let what =
            "it is the directory of an etcd v2 proxy, which no version since 3.6 runs: remove";
        return Some(format!("{what} {} to start a member here", proxy.display()));
    }
    if has("snap") && has("wal") {
        let parent = dir.parent().unwrap_or(dir);
        let what = "it is only a part of one: start with --data-dir";
        return Some(format!("{what} {}", parent.display()));
    }
    let store = dir.join("store");
    if store.join(PLACE).exists() && (has("pki") || has("admin.conf")) {
        let what = "it is the directory of a whole cluster (kijabi up): its store is --data-dir";
        return Some(format!("{what} {}", store.display()));
    }
    let is_rocksdb = has("CURRENT") && names.iter().any(|name| name.starts_with("MANIFEST-"));
    is_rocksdb.then(|| "it has the database of another program: use an empty directory".to_owned())
}

/// Makes the folder one that a member can start on. The caller has locked it.
pub(super) fn prepare(config: &Config) -> Result<(), Cause> {
    for name in names(&config.data_dir) {
        let is_copy = [KEPT, ASIDE, ABANDONED].iter().any(|it| name.starts_with(it));
        if !KNOWN.contains(&name.as_str()) && !is_copy {
            let data_dir = config.data_dir.display();
            tracing::warn!(filename = name, %data_dir, "found invalid file under data directory");
        }
    }
    match look(config)? {
        Found::Usual => Ok(()),
        Found::Etcds => Err(io::Error::other("etcd's data appeared during the start").into()),
        Found::TakenOver => {
            takeover::place(config)?;
            tracing::info!("took over the data of an etcd member, which a start before had begun");
            Ok(())
        }
    }
}

/// Writes a damaged or missing identity again from its copy, for a member of several.
pub(super) fn restore_identity(config: &Config) -> Result<(), Cause> {
    let files = Files::of(config);
    let is_lost = match identity::load(&files.member) {
        Err(IdentityError::Io(error)) => error.kind() == io::ErrorKind::InvalidData,
        loaded => matches!(loaded, Ok(None)),
    };
    if is_lost && let Some(contacts) = Contacts::load(&files).filter(|it| !it.urls.is_empty()) {
        let _locked = DataDir::open(&files.data)?;
        identity::save(&files.member, contacts.identity)?;
        tracing::warn!("member/identity was damaged or missing; restored it from member/peers");
    }
    Ok(())
}

/// Refuses a state whose member nobody knows.
pub(super) fn check_known(files: &Files) -> Result<(), Cause> {
    let (dir, identity) = (&files.data, files.member.join("identity"));
    if identity.exists() || (!Contacts::exist(files) && files.applied()?.1.is_none()) {
        return Ok(());
    }
    let what = format!(
        "there is a member's state, but {} is missing: restore all of it, or remove {} to start afresh",
        identity.display(),
        dir.join(PLACE).display()
    );
    Err(FolderError { dir: dir.clone(), what }.into())
}

/// The names in a folder. Whoever opens it tells why it cannot be read.
fn names(dir: &Path) -> Vec<String> {
    let name = |entry: io::Result<std::fs::DirEntry>| {
        entry.ok().map(|entry| entry.file_name().to_string_lossy().into_owned())
    };
    std::fs::read_dir(dir).into_iter().flatten().filter_map(name).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// What is found in a folder with these files, all of them empty.
    fn found(files: &[&str]) -> Result<Found, String> {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("data");
        for file in files {
            let path = dir.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        let config = Config { data_dir: dir.clone(), ..Config::default() };
        let found = look(&config).map_err(|error| error.to_string());
        let left = names(&dir).len();
        let given = files.iter().filter_map(|file| file.split('/').next());
        assert_eq!(left, given.collect::<std::collections::BTreeSet<_>>().len(), "{files:?}");
        found.map_err(|error| error.replace(parent.path().to_str().unwrap(), ""))
    }

    #[test]
    fn a_member_starts_where_there_is_room_for_one() {
        for (files, expected) in [
            (&[][..], Found::Usual),
            (&["lost+found/x", "LOCK", "fixtures/client/cert.pem", "notes.txt"], Found::Usual),
            // A first start that was cut off.
            (&["LOCK", "member/snap/state-1/CURRENT"], Found::Usual),
            // Wiped by hand to begin anew.
            (&["LOCK", "member.etcd/snap/db"], Found::Usual),
            (&["member/snap/db", "member/wal/0000000000000000-0000000000000000.wal"], Found::Etcds),
            (&["member/snap/db", "member.new/snap/state-1/CURRENT"], Found::Etcds),
            (&["member.new/identity", "member.etcd/snap/db"], Found::TakenOver),
        ] {
            assert_eq!(found(files), Ok(expected), "{files:?}");
        }
    }

    #[test]
    fn somebody_elses_folder_is_refused_with_what_to_do() {
        for (files, expected) in [
            (
                &["member/wal/0000000000000001.wal", "member/snap/state-1/CURRENT"][..],
                "/data/member/identity is missing: restore all of it",
            ),
            (
                &["member/wal/0000000000000000-0000000000000000.wal"],
                "/data/member/snap/db is missing: restore all of it",
            ),
            (&["member.new/snap/state-1/CURRENT"], "was interrupted: run it again"),
            (&["proxy/cluster"], "remove /data/proxy to start a member here"),
            (
                &["snap/db", "wal/0000000000000000-0000000000000000.wal"],
                "only a part of one: start with --data-dir",
            ),
            (
                &["store/member/identity", "pki/ca.crt", "admin.conf"],
                "(kijabi up): its store is --data-dir /data/store",
            ),
            (&["CURRENT", "MANIFEST-000005", "000004.sst"], "the database of another program"),
        ] {
            let refused = found(files).unwrap_err();
            assert!(refused.starts_with("data directory /data: "), "{refused}");
            assert!(refused.contains(expected), "{refused}");
            assert_eq!(refused.lines().count(), 1);
        }
    }
}
