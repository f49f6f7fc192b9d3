//! What Kubernetes does to a store's disk: objects of some kB, overwritten at random and compacted.

use std::time::Duration;

use anyhow::Context as _;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::request_op::Request;
use rand::seq::{SliceRandom as _, index};

use super::data::{Keys, transaction, value};
use super::target::{Target, scaled};

const OBJECTS: Keys = Keys::new("/pods/", 80_000, 6_000);
/// So that minutes stand for hours of light traffic.
const PUTS_PER_TRANSACTION: usize = 100;
/// The parts of each phase. After each, the members finish their background work.
const PARTS: usize = 20;

/// A put: the numbers of its key and of its value.
type Put = (usize, usize);

pub(crate) struct Churn {
    pub(crate) target: Target,
    /// After each transaction.
    pub(crate) pause: Duration,
}

impl Churn {
    /// The number of keys at this share of the size, and also that of the updates.
    pub(crate) fn keys(percent: u32) -> usize {
        scaled(OBJECTS.count, percent)
    }

    /// Creates the keys in random order.
    pub(crate) async fn fill(&self) -> anyhow::Result<()> {
        let mut puts: Vec<_> = (0..Self::keys(self.target.percent)).map(|it| (it, it)).collect();
        puts.shuffle(&mut self.target.rng(0));
        self.write(&puts, false).await
    }

    /// Overwrites random keys. After each part, it compacts the revisions before that part.
    pub(crate) async fn update(&self) -> anyhow::Result<()> {
        let (keys, mut rng) = (Self::keys(self.target.percent), self.target.rng(1));
        // A transaction may not put a key twice.
        let batches =
            std::iter::repeat_with(|| index::sample(&mut rng, keys, PUTS_PER_TRANSACTION));
        let puts: Vec<_> = batches.flatten().zip(keys..2 * keys).collect();
        self.write(&puts, true).await
    }

    async fn write(&self, puts: &[Put], compacts: bool) -> anyhow::Result<()> {
        for part in puts.chunks((puts.len() / PARTS).next_multiple_of(PUTS_PER_TRANSACTION)) {
            let (part, pause) = (part.to_vec(), self.pause);
            let writing = async move |it: &Target| write_part(it, &part, pause, compacts).await;
            self.target.on_thread(writing).await?;
            self.target.settle().await;
        }
        Ok(())
    }
}

async fn write_part(
    target: &Target,
    puts: &[Put],
    pause: Duration,
    compacts: bool,
) -> anyhow::Result<()> {
    let channel = target.channel(target.leader().await?).await?;
    let before = channel.revision().await?;
    let request = |&(key, number): &Put| pb::PutRequest {
        value: value(number, OBJECTS.value_bytes),
        ..OBJECTS.put(key)
    };
    for batch in puts.chunks(PUTS_PER_TRANSACTION) {
        transaction(&channel, Vec::new(), batch.iter().map(request).map(Request::RequestPut))
            .await?;
        tokio::time::sleep(pause).await;
    }
    if compacts {
        channel.compact(before).await?;
    }
    let last = puts.last().context("no puts")?;
    let found = channel.range(&OBJECTS.get(last.0)).await?.kvs.pop();
    anyhow::ensure!(found.is_some_and(|it| it.value == request(last).value), "a put is lost");
    Ok(())
}
