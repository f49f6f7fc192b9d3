//! Updates as kube-apiserver makes them: transactions on an object's last revision, whose one watcher
//! asks for previous values.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kijabi_common::clock;
use kijabi_proto::etcdserverpb as pb;
use rand::RngExt as _;

use super::data::Keys;
use super::target::{Measured, Measurement, Target, concurrently};
use super::watches::{WatchStream, watch};
use super::writes::swap;
use crate::load::usage::Meters;

/// They share the watcher's connection to the leader. Each has objects of its own.
const CLIENTS: usize = 50;
const OBJECTS_OF_A_CLIENT: usize = 200;
/// Between two transactions of any clients. At the peak rate, batching would hide their cost.
const INTERVAL: Duration = Duration::from_millis(1);

/// The key space with this object's size, which is from 1 to 4 KiB.
fn sized(keys: Keys, number: usize) -> Keys {
    Keys { value_bytes: 1_024 + number * 7_919 % 3_073, ..keys }
}

/// An operation is a transaction with its event. The rate is fixed, so there is none.
pub(super) async fn updates(target: &Target) -> Measured {
    let (each, leader) = (target.scaled(OBJECTS_OF_A_CLIENT), target.leader().await?);
    let (keys, channel) =
        (Keys::new("/guarded/", CLIENTS * each, 0), target.channel(leader).await?);
    let create = |_| pb::WatchCreateRequest { prev_kv: true, ..watch(keys, 0..keys.count) };
    let stream = WatchStream::open(&channel, keys, 1, create).await?;
    let revisions = vec![Cell::new(0); keys.count];
    let update = async |at: usize| swap(&channel, sized(keys, at).put(at), &revisions[at]).await;
    let first = channel.revision().await? + 1;
    // A short run would otherwise measure only first updates, and no object with a history.
    let creating = concurrently(CLIENTS, async |client| {
        for at in (client * each..(client + 1) * each).cycle().take(2 * each) {
            update(at).await?;
        }
        Ok(())
    });
    tokio::try_join!(creating, expect(&stream, keys, first, 2 * keys.count))?;
    target.settle().await;

    let meters = Meters::new(Vec::new(), &target.dialer()?);
    let before = meters.applied_transactions(leader).await;
    let count = target.common.duration.div_duration_f64(INTERVAL).ceil() as usize;
    let (first, began) = (channel.revision().await? + 1, clock::now());
    let updating = concurrently(CLIENTS, async |client| {
        let mut rng = target.rng(client);
        for turn in (client..count).step_by(CLIENTS) {
            tokio::time::sleep_until(began + INTERVAL * turn as u32).await;
            update(client * each + rng.random_range(0..each)).await?;
        }
        Ok(())
    });
    let watched = async { tokio::try_join!(updating, expect(&stream, keys, first, count)) };
    let measurement = target.measure(async { watched.await.map(|_| count) }).await?;
    let seconds = meters.applied_transactions(leader).await.zip(before).map(|it| it.0 - it.1);
    let apply_us = seconds.map(|it| it * 1e6 / count as f64);
    Ok(Measurement { per_second: None, apply_us, ..measurement })
}

/// Reads one event for each of `count` revisions, and checks both of its values.
async fn expect(stream: &WatchStream, keys: Keys, first: i64, count: usize) -> anyhow::Result<()> {
    let mut revision = first;
    while revision < first + count as i64 {
        for event in stream.receive().await?.events {
            let kv = event.kv.as_ref().context("an event without a key")?;
            ensure!(kv.mod_revision == revision, "the watcher missed revision {revision}");
            let at = keys.number(kv).context("an event of another key")?;
            sized(keys, at).check_one(kv, at)?;
            sized(keys, at)
                .check(event.prev_kv.as_slice(), at..at + usize::from(kv.version > 1))?;
            revision += 1;
        }
    }
    Ok(())
}
