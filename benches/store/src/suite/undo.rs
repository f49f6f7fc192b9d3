//! The section `undo`: `kv undo` of many keys, and of a few out of a large archive.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use kijabi_common::clock;
use tempfile::TempDir;
use tokio::process::Command;

use super::Run;
use super::archive::{LARGE_MB, SMALL_VALUE_BYTES, VALUE_BYTES};
use super::results::{Sample, Side};
use super::single::{MANY_PUTS, fill, in_time};
use crate::load::probe::Probe;
use crate::load::usage::status_kib;
use crate::servers::{Cluster, Program};

/// At full size.
const MANY_KEYS: usize = 100_000;
const FEW_KEYS: usize = 100;
const RATES: [&str; 2] = ["keys a second, into Kijabi", "keys a second, into etcd"];
const MEMORY_POLL: Duration = Duration::from_millis(5);

impl Run<'_> {
    pub(super) async fn undo(&mut self) {
        let Some(etcd) = self.peer("etcd").await.map(Program::etcd) else {
            return self.problem("the section undo needs etcd, and cannot use --previous".into());
        };
        let (etcd, rounds) = (&etcd, self.options.rounds);
        let keys = self.scaled(MANY_KEYS);
        let section = format!("archive: `kv undo` of {keys} deleted keys");
        self.in_turns(
            &section,
            rounds,
            Some(("etcd's peak of puts", rounds)),
            async |run, side| {
                let rates = if side == Side::Ours {
                    let kijabi = Program::kijabi(run.program.clone());
                    let ours = in_time(run.put_back(&kijabi, keys)).await?;
                    [ours, in_time(run.put_back(etcd, keys)).await?]
                } else {
                    [run.offer(&run.single(etcd).await?, MANY_PUTS).await?.per_second; 2]
                };
                Ok(RATES
                    .iter()
                    .zip(rates)
                    .map(|(name, it)| Sample::rate(*name, it, false))
                    .collect())
            },
        )
        .await;
        let megabytes = self.scaled(LARGE_MB);
        let section = format!("archive: `kv undo` of {FEW_KEYS} keys out of {megabytes} MB");
        self.in_turns(&section, 1, Some(("a whole restore", 1)), async |run, side| {
            in_time(run.out_of_archive(etcd, megabytes, side)).await
        })
        .await;
    }

    /// Runs `kv` on the store.
    fn kv(&self, store: &Cluster, line: &str) -> Command {
        let mut command = self.command(&format!("kv {line} --endpoints"));
        command.args(store.endpoints());
        command
    }

    /// The keys a second of the whole command, with its plan.
    async fn put_back(&self, program: &Program, keys: usize) -> anyhow::Result<f64> {
        let store = self.single(program).await?;
        let probe = Probe::new(store.endpoints())?;
        fill(&probe, keys, SMALL_VALUE_BYTES).await?;
        measure(&mut self.kv(&store, "del fill/ --prefix --command-timeout=1m")).await?;
        let line = format!("undo fill/ --prefix --yes --rev={}", revision(&probe).await?);
        let (seconds, _) = measure(&mut self.kv(&store, &line)).await?;
        Ok(keys as f64 / seconds)
    }

    /// The deleted keys are only in the archive's snapshot.
    async fn out_of_archive(
        &self,
        etcd: &Program,
        megabytes: usize,
        side: Side,
    ) -> anyhow::Result<Vec<Sample>> {
        let store = self.single(etcd).await?;
        let probe = Probe::new(store.endpoints())?;
        fill(&probe, megabytes * 1_000_000 / VALUE_BYTES, VALUE_BYTES).await?;
        for number in 0..FEW_KEYS {
            probe.write(0, format!("lost/{number}"), vec![1; SMALL_VALUE_BYTES]).await?;
        }
        let whole = revision(&probe).await?;
        let directory = TempDir::new_in(&self.data)?;
        let archive = directory.path().join("archive");
        let mut deletion = self.kv(&store, "del lost/ --prefix");
        let deleting = async { measure(&mut deletion).await.map(drop) };
        self.archive_writes(&store, &archive, deleting).await?;
        let mut command;
        if side == Side::Ours {
            command = self.kv(&store, &format!("undo lost/ --prefix --yes --rev={}", whole + 1));
            command.env("TMPDIR", directory.path()).arg("--archive");
        } else {
            command = self.command(&format!("--log=error backup restore --to-revision={whole}"));
            command.arg("--data-dir").arg(directory.path().join("member"));
        }
        let (seconds, mib) = measure(command.arg(&archive)).await?;
        Ok(vec![Sample::cost("seconds", seconds), Sample::cost("peak memory, MiB", mib)])
    }
}

async fn revision(store: &Probe) -> anyhow::Result<i64> {
    Ok(store.status(0).await?.header.unwrap_or_default().revision)
}

/// Runs a command, which must succeed. Returns its seconds, and its peak memory in MiB.
async fn measure(command: &mut Command) -> anyhow::Result<(f64, f64)> {
    let started = clock::now();
    let mut child = command.spawn()?;
    let pid = child.id().context("the command has ended")?;
    let mut kib = 0;
    loop {
        if let Ok(status) = tokio::time::timeout(MEMORY_POLL, child.wait()).await {
            ensure!(status?.success(), "{:?} has failed", command.as_std());
            return Ok((started.elapsed().as_secs_f64(), kib as f64 / 1_024.0));
        }
        kib = status_kib(pid, |it| it.vmhwm).max(kib);
    }
}
