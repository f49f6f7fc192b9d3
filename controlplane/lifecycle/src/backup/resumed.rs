//! The backup schedule and the archive of a cluster that is restored on a new machine.
//!
//! A backup's file of settings leaves them out, so that no release gives them to a clone. They are
//! taken from the settings in its store, which have the buckets' keys, too.

use std::path::Path;

use kijabi_bucket::{Location, Variables};
use kijabi_common::terminal::say;
use kijabi_server::backup::Source;
use serde::Deserialize as _;

use super::destination::Destination;
use super::setting;
use crate::cluster::handover::{self, Handover};
use crate::cluster::rollout::{self, Rollout};
use crate::machine::sealed::CertificateKey;
use crate::machine::settings::{Archive, ControlPlane, Schedule};
use crate::machine::table::{ARCHIVE, BACKUP};
use crate::machine::values;

/// What a backup says of its destinations, before its keys are in place.
pub(super) struct Saved {
    /// The cluster's settings, as the store has them.
    sealed: Option<Vec<u8>>,
    handover: Handover,
}

/// The destinations that a cluster had.
#[derive(Default)]
pub struct Resumed {
    pub schedule: Option<Schedule>,
    pub archive: Option<Archive>,
}

impl Saved {
    pub(super) fn read(store: &Source, contents: &super::Contents) -> anyhow::Result<Self> {
        let sealed = store.values(&[rollout::KEY])?.remove(rollout::KEY.as_bytes());
        let handover = serde_json::from_str(contents.text(handover::NAME).unwrap_or("{}"));
        Ok(Self { sealed, handover: handover.unwrap_or_default() })
    }

    /// `pki` has the backup's keys.
    pub(super) fn open(self, pki: &Path) -> anyhow::Result<Resumed> {
        let key = CertificateKey::of_cluster(pki)?;
        let text = self.sealed.and_then(|it| key.open(&it).ok());
        let rollout = text.and_then(|it| serde_json::from_slice::<Rollout>(&it).ok());
        let values = rollout.unwrap_or_default().settings.values;
        let schedule = setting::of(&values).ok().flatten();
        if let Some(folder) = self.handover.backups_to.filter(|_| schedule.is_none()) {
            say(format_args!(
                "[WARNING] the backup lacks the schedule for {folder}: see `kijabi settings set --backup-dir`"
            ));
        }
        let mut archive = Archive::deserialize(values::get(&values, ARCHIVE)).ok();
        // The machine may have had an archive of its own, or one that was just being set.
        if let Some(folder) = self.handover.archived_to.and_then(|it| it.parse::<Location>().ok())
            && archive.as_ref().is_none_or(|it| it.folder != folder)
        {
            let is_bucket = matches!(folder, Location::Object { .. });
            let s3 = if is_bucket { kijabi_bucket::variables() } else { Variables::new() };
            archive = Some(Archive { folder, s3, keep: None });
        }
        // The archive has its own window, and that of an earlier moment could prune it.
        Ok(Resumed { schedule, archive: archive.map(|it| Archive { keep: None, ..it }) })
    }
}

impl Resumed {
    /// Gives the machine the destinations that its flags do not name.
    pub fn apply(self, data: &Path, plane: &mut ControlPlane) -> anyhow::Result<()> {
        if let Some(old) = self.schedule {
            let new = plane.backup.get_or_insert_with(|| old.clone());
            if new.folder == old.folder {
                go_on(data, BACKUP, &new.folder, &new.s3)?;
            }
        }
        if let Some(old) = self.archive {
            let new = plane.archive.get_or_insert_with(|| old.clone());
            if new.folder == old.folder {
                go_on(data, ARCHIVE, &new.folder, &new.s3)?;
            }
        }
        Ok(())
    }
}

fn go_on(
    data: &Path,
    setting: &'static str,
    folder: &Location,
    s3: &Variables,
) -> anyhow::Result<()> {
    say(format_args!("[restore] {setting} is {folder}, as before"));
    if !kijabi_bucket::has_files(s3) {
        say(format_args!(
            "[WARNING] this machine lacks a file for that bucket, such as its CA bundle"
        ));
    }
    Destination::new(data, setting, folder).map_or(Ok(()), |it| it.note_restored())
}
