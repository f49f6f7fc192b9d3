//! Watches that get one event at a time, under etcd's `benchmark`.
//!
//! grpc-go answers each lone response with a PING to estimate the bandwidth, which is much of an
//! event's cost on both sides. The suite's own client sends none.

use std::process::Stdio;

use anyhow::{Context as _, ensure};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use super::target::{Measured, Measurement, Target};
use crate::child::isolated;
use crate::load::usage::{cpu_s, ended_children_cpu_s};

const PUTS_PER_SECOND: f64 = 25.0;
/// So few puts need more time than other loads, or closing the connections would weigh too much.
const LENGTHS: f64 = 4.0;
/// The program prints this between its last watch and its first put.
const WATCHING: &str = "Watch creation summary:";

/// Each client has a watch of the same key. An operation is an event; the program ends only when
/// all have come.
pub(super) async fn watches(target: &Target, clients: usize) -> Measured {
    let (program, clients) =
        (target.generator.as_ref().context("no client")?, target.scaled(clients));
    let puts = (PUTS_PER_SECOND * LENGTHS * target.common.duration.as_secs_f64()).ceil() as usize;
    let line = format!(
        "--endpoints={} --conns={clients} --clients={clients} watch --streams={clients} \
         --watch-per-stream=1 --put-rate={PUTS_PER_SECOND} --put-total={puts}",
        target.common.endpoints.join(",")
    );
    let mut child = Command::from(isolated(program))
        .args(line.split(' '))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let pid = child.id().context("etcd's benchmark has ended")?;
    let mut report = BufReader::new(child.stdout.take().context("no output")?).lines();
    while report.next_line().await?.context("etcd's benchmark made no watches")? != WATCHING {}
    let (before, events) = (ended_children_cpu_s() + cpu_s(pid), puts * clients);
    let measured = target.measure(async {
        while report.next_line().await?.is_some() {}
        let status = child.wait().await?;
        ensure!(status.success(), "etcd's benchmark has failed ({status})");
        Ok(events)
    });
    let measurement = measured.await?;
    let client_us = (ended_children_cpu_s() - before) * 1e6 / events as f64;
    let total_cpu_us = measurement.cpu_us.map(|members_us| members_us + client_us);
    Ok(Measurement { per_second: None, total_cpu_us, ..measurement })
}
