//! The section `disk`: the space that a member needs under churn, and the bytes that it writes.
//!
//! Bytes are counted at the block device, together with those of other programs. `/proc/PID/io`
//! would count each dirtied folio in full, which can be many times what the device gets.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use indicatif::HumanCount;
use kijabi_common::clock;

use super::Run;
use super::results::{Metric, Sample, Side};
use crate::load::Common;
use crate::load::scenario::{Churn, Target};
use crate::servers::{Cluster, Program, Settings};

const PEAK: &str = "peak of a member's data directory, MiB";
const WRITTEN: &str = "bytes to the device for an update on a member, kB";
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// The unit of `st_blocks` and of a device's counters, whatever its own block size.
const SECTOR_BYTES: u64 = 512;
/// The position of the sectors written in `/sys/dev/block/*/stat`.
const STAT_SECTORS_WRITTEN: usize = 6;
/// etcd trims its log by the number of entries, and only twice a minute. With this flag and with
/// pauses, the log stays as short as under single puts.
const ETCD_FLAGS: &[&str] = &["--snapshot-count=100"];
/// etcd's pause after a transaction is `--each` divided by this.
const ETCD_PAUSE_DIVISOR: u32 = 20;

impl Run<'_> {
    pub(super) async fn disk(&mut self) {
        let etcd = self.peer("etcd").await.map(Program::etcd);
        let members = self.options.members.iter().copied().max().unwrap_or(1).into();
        let keys = HumanCount(Churn::keys(self.options.load_size) as u64);
        let section = format!("disk under churn of {keys} keys on a store of {members}");
        if device_bytes(self.data.path()).is_none() {
            self.problem(format!("{section}: --out has no block device that counts its writes"));
        }
        let (rounds, etcd) = (self.options.rounds, etcd.as_ref());
        self.in_turns(&section, rounds, etcd.map(|_| ("etcd", rounds)), async |run, side| {
            run.churn(&run.store_of(side, etcd), members, side == Side::Peer && etcd.is_some())
                .await
        })
        .await;
    }

    async fn churn(
        &self,
        program: &Program,
        members: usize,
        is_etcd: bool,
    ) -> anyhow::Result<Vec<Sample>> {
        let (flags, pause) = if is_etcd {
            (ETCD_FLAGS, self.options.each / ETCD_PAUSE_DIVISOR)
        } else {
            Default::default()
        };
        let (data, settings) = (self.data.path(), Settings { flags, ..Settings::of(members) });
        let cluster = Cluster::start(program, data, settings).await?;
        let common = Common { duration: self.options.each, ..cluster.access(self.common) };
        let churn = Churn { target: Target::new(common, self.options.load_size), pause };
        let (written, peak) = with_peak(&cluster.directories(), async {
            churn.fill().await?;
            let before = device_bytes(data);
            churn.update().await?;
            anyhow::Ok(device_bytes(data).zip(before).and_then(|(now, then)| now.checked_sub(then)))
        })
        .await;
        let updates = (Churn::keys(self.options.load_size) * members) as f64;
        let figures = [(PEAK, peak, f64::from(1 << 20)), (WRITTEN, written?, 1e3 * updates)];
        let sample = |(name, bytes, unit): (&str, Option<u64>, f64)| {
            let mut sample = Sample::cost(name, bytes.filter(|it| *it > 0)? as f64 / unit);
            sample.meaning.metric = Some(Metric::Disk);
            Some(sample)
        };
        Ok(figures.into_iter().filter_map(sample).collect())
    }
}

/// Also returns the most that one of `directories` held meanwhile, if they could always be read.
async fn with_peak<T>(directories: &[PathBuf], work: impl Future<Output = T>) -> (T, Option<u64>) {
    let (mut work, mut ticks) = (std::pin::pin!(work), clock::every(SAMPLE_INTERVAL));
    let mut peak = Some(0);
    loop {
        let result = tokio::select! {
            result = &mut work => Some(result),
            _ = ticks.tick() => None,
        };
        for directory in directories {
            let bytes = tree_bytes(directory, &mut BTreeSet::new()).ok();
            peak = peak.zip(bytes).map(|(peak, bytes)| bytes.max(peak));
        }
        if let Some(result) = result {
            return (result, peak);
        }
    }
}

/// Allocated space, as `du` counts it: a file with several names counts once.
fn tree_bytes(directory: &Path, inodes: &mut BTreeSet<u64>) -> std::io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let size = entry.and_then(|entry| match entry.metadata()? {
            found if found.is_dir() => tree_bytes(&entry.path(), inodes),
            found => Ok(if inodes.insert(found.ino()) { found.blocks() * SECTOR_BYTES } else { 0 }),
        });
        match size {
            // The member has deleted it meanwhile.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            size => bytes += size?,
        }
    }
    Ok(bytes)
}

/// Syncs the file system of `directory`, and returns what its device has been sent since boot.
/// `None` where it has no device of its own, as with tmpfs, overlays, btrfs and ZFS.
fn device_bytes(directory: &Path) -> Option<u64> {
    let directory = fs::File::open(directory).ok()?;
    let device = directory.metadata().ok()?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    rustix::fs::syncfs(&directory).ok()?;
    let stat = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
    let sectors: u64 = stat.split_whitespace().nth(STAT_SECTORS_WRITTEN)?.parse().ok()?;
    Some(sectors * SECTOR_BYTES)
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_peak_has_a_passing_file_once_and_no_holes() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let work = async {
            let mut content = vec![0; 1 << 20];
            rand::rngs::SmallRng::seed_from_u64(0).fill_bytes(&mut content);
            fs::create_dir(path("checkpoint")).unwrap();
            fs::write(path("checkpoint/table"), content).unwrap();
            fs::File::open(path("checkpoint/table")).unwrap().sync_all().unwrap();
            fs::hard_link(path("checkpoint/table"), path("checkpoint/link")).unwrap();
            fs::File::create(path("sparse")).unwrap().set_len(1 << 30).unwrap();
            tokio::time::sleep(SAMPLE_INTERVAL * 2).await;
            kijabi_files::remove_tree(&path("checkpoint")).unwrap();
        };
        let peak = with_peak(&[directory.path().to_owned()], work).await.1.unwrap();
        assert!((1 << 20..2 << 20).contains(&peak), "{peak}");
    }

    #[tokio::test]
    async fn what_cannot_be_read_is_absent() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(with_peak(&[directory.path().join("none")], async {}).await.1, None);
        assert_eq!(device_bytes(Path::new("/proc")), None);
    }
}
