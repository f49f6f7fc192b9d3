//! The section `archive`: how fast an archive is replayed, the archiver's memory, and what the
//! counters of `kv top` cost.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kijabi_common::clock;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::process::Command;

use super::Run;
use super::results::{Sample, Side};
use super::single::{MANY_PUTS, fill, in_time};
use crate::child::isolated;
use crate::load::probe::Probe;
use crate::load::usage::status_kib;
use crate::servers::{Cluster, Program};

/// At full size: the revisions to replay, and the larger store.
const REVISIONS: usize = 1_000_000;
pub(super) const LARGE_MB: usize = 1_000;
pub(super) const SMALL_VALUE_BYTES: usize = 256;
pub(super) const VALUE_BYTES: usize = 100_000;
const MANY_GETS: &str = "range --clients=1000 --conns=100";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const SNAPSHOT: &str = ".snapshot.lz4";

impl Run<'_> {
    pub(super) async fn archive(&mut self) {
        let Some(etcd) = self.peer("etcd").await.map(Program::etcd) else {
            return self
                .problem("the section archive needs etcd, and cannot use --previous".into());
        };
        let (etcd, rounds, revisions) = (&etcd, self.options.rounds, self.scaled(REVISIONS));
        let section = format!("archive: replaying {revisions} revisions");
        self.in_turns(
            &section,
            rounds,
            Some(("etcd's peak of puts", rounds)),
            async |run, side| {
                if side == Side::Ours {
                    return in_time(run.replay(revisions)).await;
                }
                let report = run.offer(&run.single(etcd).await?, MANY_PUTS).await?;
                Ok(vec![Sample::rate("revisions a second", report.per_second, false)])
            },
        )
        .await;
        let values = self.scaled(LARGE_MB) * 1_000_000 / VALUE_BYTES;
        let section = format!("archive: an etcd of {} MB", self.scaled(LARGE_MB));
        self.in_turns(&section, 1, None, async |run, _| {
            let (source, directory) = (run.single(etcd).await?, TempDir::new_in(&run.data)?);
            in_time(fill(&Probe::new(source.endpoints())?, values, VALUE_BYTES)).await?;
            Ok(vec![
                in_time(run.archive_puts(&source, directory.path(), values / 4, VALUE_BYTES))
                    .await?,
            ])
        })
        .await;
        let peer = Some(("without `kv top`", rounds));
        self.in_turns("counters, while `kv top` runs", rounds, peer, async |run, side| {
            run.counted(side).await
        })
        .await;
    }

    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = Command::from(isolated(&self.program));
        command.args(line.split(' ')).stdout(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Archives a snapshot of the source, and then so many puts. Returns the archiver's memory.
    async fn archive_puts(
        &self,
        source: &Cluster,
        directory: &Path,
        puts: usize,
        value_bytes: usize,
    ) -> anyhow::Result<Sample> {
        let store = Probe::new(source.endpoints())?;
        self.archive_writes(source, directory, fill(&store, puts, value_bytes)).await
    }

    /// The same for any writes.
    pub(super) async fn archive_writes(
        &self,
        source: &Cluster,
        directory: &Path,
        writes: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Sample> {
        let mut archiver = self.command("--log=error backup archive --endpoints");
        let mut archiver = archiver.args(source.endpoints()).arg(directory).spawn()?;
        let pid = archiver.id().context("the archiver has ended")?;
        let mut segments_after = async |count: usize| {
            while files(directory, ".segment")?.len() <= count {
                ensure!(archiver.try_wait()?.is_none(), "the archiver has ended");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        segments_after(0).await?;
        writes.await?;
        segments_after(files(directory, ".segment")?.len()).await?;
        let kib = status_kib(pid, |it| it.vmhwm);
        kill_process(Pid::from_raw(pid.cast_signed()).context("no pid")?, Signal::TERM)?;
        ensure!(archiver.wait().await?.success(), "the archiver has failed");
        Ok(Sample::cost("the archiver's peak memory, MiB", kib as f64 / 1_024.0))
    }

    /// Times the restore of a member with all of its history, from the first snapshot.
    async fn replay(&self, revisions: usize) -> anyhow::Result<Vec<Sample>> {
        let source = self.single(&Program::kijabi(self.program.clone())).await?;
        let directory = TempDir::new_in(&self.data)?;
        let archive = directory.path().join("archive");
        let memory = self.archive_puts(&source, &archive, revisions, SMALL_VALUE_BYTES).await?;
        let last =
            Probe::new(source.endpoints())?.status(0).await?.header.unwrap_or_default().revision;
        drop(source);
        files(&archive, SNAPSHOT)?
            .iter()
            .skip(1)
            .try_for_each(|it| std::fs::remove_file(archive.join(it)))?;
        let mut restore = self
            .command(&format!("backup restore --bump-revision=0 --to-revision={last} --data-dir"));
        let started = clock::now();
        let output = restore.arg(directory.path().join("member")).arg(&archive).output().await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        let per_second = revisions as f64 / started.elapsed().as_secs_f64();
        Ok(vec![Sample::rate("revisions a second", per_second, false), memory])
    }

    async fn counted(&self, side: Side) -> anyhow::Result<Vec<Sample>> {
        let (store, mut samples) =
            (self.single(&Program::kijabi(self.program.clone())).await?, Vec::new());
        let mut top = self.command("kv top --endpoints");
        let mut top =
            (side == Side::Ours).then(|| top.args(store.endpoints()).spawn()).transpose()?;
        for (name, line) in [("get", MANY_GETS), ("put", MANY_PUTS)] {
            samples.push(Sample::cost(
                format!("CPU for a {name}, µs"),
                self.offer(&store, line).await?.server_cpu_us,
            ));
        }
        ensure!(
            top.as_mut().is_none_or(|it| matches!(it.try_wait(), Ok(None))),
            "`kv top` has ended"
        );
        Ok(samples)
    }
}

/// The sorted names with this ending. The archiver may not have created the directory yet.
fn files(directory: &Path, ending: &str) -> std::io::Result<Vec<String>> {
    let entries = std::fs::read_dir(directory).into_iter().flatten();
    let names = entries.map(|it| Ok(it?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<std::io::Result<Vec<String>>>()?;
    names.retain(|it| it.ends_with(ending));
    names.sort();
    Ok(names)
}
