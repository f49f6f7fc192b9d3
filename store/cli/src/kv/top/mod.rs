//! `kijabi kv top`: the busiest clients and prefixes, from the members' counters, or else from a
//! watch.

mod members;
mod show;
mod watch;

use kijabi_proto::usage::{ClientTraffic, Counts, GroupTraffic};
use kijabi_server::usage::Busiest;

use self::members::Members;
use self::watch::Writes;
use super::flags::{Kv, Top};

/// What one interval has shown, the busiest first.
#[derive(Default)]
struct Sample {
    seconds: f64,
    /// `None` from a watch.
    clients: Option<Vec<ClientTraffic>>,
    groups: Vec<GroupTraffic>,
    total: Counts,
    /// What it does not cover.
    notes: Vec<String>,
}

fn rows(groups: Busiest<Vec<u8>, Counts>) -> Vec<GroupTraffic> {
    let row =
        |(group, counts): (Vec<u8>, _)| GroupTraffic { group: group.into(), counts: Some(counts) };
    groups.sorted().into_iter().map(row).collect()
}

pub(super) async fn run(kv: &Kv, flags: &Top) -> anyhow::Result<()> {
    let (mut members, mut writes) = (Members::new(kv, flags), None::<Writes>);
    for _ in (0..).take_while(|number| flags.count == 0 || *number < flags.count) {
        let counted = if writes.is_none() { members.sample().await? } else { None };
        let sample = match counted {
            Some(sample) => sample,
            None => writes.get_or_insert_default().sample(kv, flags).await?,
        };
        show::sample(kv.output, flags, sample)?;
    }
    Ok(())
}
