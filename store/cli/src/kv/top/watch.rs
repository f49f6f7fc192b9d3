//! Counts the writes that a watch shows, for a store without counters.

use anyhow::ensure;
use kijabi_common::clock;
use kijabi_proto::etcdserverpb::WatchCreateRequest;
use kijabi_proto::usage::Counts;
use kijabi_server::usage::{Busiest, Sum as _};
use kijabi_store_client::{Connection, Watch};

use super::Sample;
use crate::kv::flags::{Kv, Top};

const ROWS_MAX: usize = 16_384;
const NOTE: &str = "This store has no counters, so this is only what a watch can tell: the keys that were put or \
    deleted, and their bytes. Clients, reads, refusals and watches are not shown.";

#[derive(Default)]
pub(super) struct Writes(Option<(Connection, Watch)>);

impl Writes {
    pub(super) async fn sample(&mut self, kv: &Kv, flags: &Top) -> anyhow::Result<Sample> {
        let (member, responses) = match &mut self.0 {
            Some(opened) => opened,
            None => self.0.insert(open(kv, flags).await?),
        };
        let (grouping, mut groups, started) =
            (flags.groups.grouping(), Busiest::new(ROWS_MAX), clock::now());
        let mut sample = Sample { notes: vec![NOTE.to_owned()], ..Sample::default() };
        while started.elapsed() < flags.interval
            && let Ok(response) =
                tokio::time::timeout_at(started + flags.interval, responses.next()).await
        {
            let response = response?;
            ensure!(!response.canceled, "the watch was canceled: {}", response.cancel_reason);
            for pair in response.events.iter().filter_map(|it| it.kv.as_ref()) {
                let received_bytes = (pair.key.len() + pair.value.len()) as u64;
                let counts = Counts { calls: 1, writes: 1, received_bytes, ..Counts::default() };
                groups.update(grouping.group(&pair.key).unwrap_or_default(), |row: &mut Counts| {
                    row.add(&counts);
                });
                sample.total.add(&counts);
            }
        }
        let seconds = started.elapsed().as_secs_f64();
        if sample.total.calls == 0 {
            // A member that hangs is silent too.
            member.head().await?;
        }
        Ok(Sample { seconds, groups: super::rows(groups), ..sample })
    }
}

async fn open(kv: &Kv, flags: &Top) -> anyhow::Result<(Connection, Watch)> {
    let member = kv.member().await?;
    // etcd has no call of ours that would ask for the role root.
    member.check_rights().await?;
    let (key, range_end) = flags.groups.range();
    let responses =
        member.watch(WatchCreateRequest { key, range_end, ..Default::default() }).await?;
    Ok((member, responses))
}
