//! DATA-1 on every way out of a cluster: a backup, an export, a forced start, a salvage and a restore.

use std::collections::BTreeMap;
use std::path::Path;

use kijabi_faults::schedule::File;
use kijabi_server::backup::{self, Import};
use kijabi_snapshot::HashCheck;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use super::operator::BACKUP;
use super::session::ROOT;
use super::{Machine, Run, ledger};
use crate::scenario::StorageFault;
use crate::verdict::fail;

const SALVAGE: &str = "salvage.db";

type Values = BTreeMap<Vec<u8>, Vec<u8>>;

fn values(file: &str) -> Values {
    let import = Import { path: file.into(), wal_dir: None, check: HashCheck::Required };
    let read = import.open().and_then(|source| source.values(&[""]));
    read.unwrap_or_else(|why| fail("LIVE", &format!("reading {file}: {why}")))
}

fn compare(way: &str, found: &Values, served: &Values) {
    let mut keys = found.keys().chain(served.keys());
    if let Some(key) = keys.find(|key| found.get(*key) != served.get(*key)) {
        fail("DATA-1", &format!("{way} differs at {}", String::from_utf8_lossy(key)));
    }
}

impl Run<'_> {
    /// Ends a seed, once all members that run have passed a check.
    pub(super) async fn leave(&mut self) {
        let mut members = self.those(Machine::works);
        members.shuffle(&mut self.random);
        self.write(None, 3).await;
        self.save().await;
        let served = self.served(members[0]).await;
        compare("the backup", &values(BACKUP), &served);

        // Nothing is written after these, so no log knows that they are committed.
        self.write(None, 3).await;
        let served = self.served(members[0]).await;
        members.iter().for_each(|member| self.kill(*member));
        let majority = members[..=members.len() / 2].iter().copied();
        let newest = majority.max_by_key(|member| self.export(*member)).expect("a member");
        self.export(newest);
        compare("the export", &values(BACKUP), &served);

        self.force(newest);
        self.check().await;
        compare("the forced start", &self.served(newest).await, &served);
        self.write(None, 6).await;
        self.kill(newest);
        self.salvage(newest);

        self.restore_as(&[newest], self.cluster.initial_cluster([newest]));
        self.start_alone(newest);
        compare("the restore", &self.served(newest).await, &served);
    }

    async fn served(&mut self, member: usize) -> Values {
        let read = async |run: &Self| run.session(member, ROOT).await?.range("\0", "\0").await;
        let all = self.demand("reading all keys", read).await;
        all.into_iter().map(|it| (it.key.into(), it.value.into())).collect()
    }

    /// Damages the only voter's log. A salvage has each write up to the revision that it names.
    fn salvage(&mut self, member: usize) {
        let at = self.random.random();
        self.damage(member, StorageFault::Rot(member, File::Log, at));
        let directory = self.cluster.config(member).0.data_dir;
        let salvaged = match backup::salvage(&directory, None, Path::new(SALVAGE)) {
            Ok(Some(salvaged)) => salvaged,
            // The bit is unused, or lies before the entry that made it the only voter.
            Ok(None) => return,
            Err(why) => fail("LIVE", &format!("the salvage: {why}")),
        };
        tracing::info!("salvaged up to revision {}", salvaged.last_revision);
        let found = values(SALVAGE);
        for (number, revision) in &self.ledger.acknowledged {
            let is_named = *revision > salvaged.last_revision && salvaged.log_error.is_some();
            if !is_named && !found.contains_key(ledger::record_key(*number).as_bytes()) {
                fail("DATA-1", &format!("the salvage lacks write {number}, and does not say so"));
            }
        }
    }
}
