//! Reads an archiver's files back, and remembers which are damaged.

use super::Archiver;
use crate::format::{Fault, Header, Segment, Snapshot};
use crate::index::{self, Index};
use crate::snapshot;

/// What reading files back has shown.
#[derive(Default)]
pub(super) struct Checked {
    damaged: Vec<Snapshot>,
    /// The last damaged segment.
    hole: Option<u64>,
    /// The chain's last whole snapshot, and its size.
    newest: Option<(Snapshot, u64)>,
}

impl Checked {
    pub(super) async fn is_whole(
        &mut self,
        archiver: &Archiver,
        it: Snapshot,
    ) -> anyhow::Result<bool> {
        let (folder, work_dir) = (&archiver.folder, &archiver.options.work_dir);
        if !self.damaged.contains(&it)
            && let Err(fault) = snapshot::unpack(folder, &it, work_dir, std::io::sink()).await?
        {
            report_damage(archiver, &it.name(), &fault);
            self.damaged.push(it);
        }
        Ok(!self.damaged.contains(&it))
    }

    /// Reads what a restore of the last moment needs, after a start and after each snapshot.
    pub(super) async fn check_newest(
        &mut self,
        archiver: &Archiver,
        index: &Index,
        last: &Header,
    ) -> anyhow::Result<()> {
        self.damaged.retain(|it| index.snapshots.contains_key(it));
        for (it, bytes) in index.snapshots.iter().rev().filter(|it| it.0.chain == last.chain) {
            // No listing of a bucket would show that it has disappeared.
            if self.newest == Some((*it, *bytes)) && archiver.folder.has(&it.name()).await? {
                break;
            }
            if !self.is_whole(archiver, *it).await? {
                continue;
            }
            for (sequence, _) in index.segments.range(it.sequence..) {
                if let Err(fault) = index::read(&archiver.folder, *sequence).await? {
                    report_damage(archiver, &Segment::name(*sequence), &fault);
                    self.hole = Some(*sequence);
                }
            }
            self.newest = Some((*it, *bytes));
            break;
        }
        Ok(())
    }

    /// Leaves out what cannot be restored from.
    pub(super) fn exclude_damaged(&self, index: &mut Index) {
        index.snapshots.retain(|it, _| !self.damaged.contains(it));
        index.segments.retain(|it, _| self.hole != Some(*it));
    }
}

fn report_damage(archiver: &Archiver, name: &str, fault: &Fault) {
    tracing::error!("{} {fault}", archiver.folder.location().join(name));
    archiver.metrics.note_gap();
}
