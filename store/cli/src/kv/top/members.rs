//! Adds up the counters of Kijabi's members. Each counts only its own calls.

use std::collections::BTreeMap;

use anyhow::ensure;
use futures::future::join_all;
use kijabi_proto::usage::usage_client::UsageClient;
use kijabi_proto::usage::{ClientTraffic, Counts, GroupTraffic, TrafficRequest, TrafficResponse};
use kijabi_server::usage::{Busiest, Sum as _};
use kijabi_store_client::Connection;
use tonic::Code;

use super::Sample;
use crate::kv::flags::{Kv, Top};
use crate::output::plain;

pub(super) struct Members<'a> {
    kv: &'a Kv,
    flags: &'a Top,
    /// One for each endpoint, until it fails.
    links: Vec<Option<Link>>,
}

struct Link {
    connection: Connection,
    id: u64,
    /// How many members its cluster has.
    members: usize,
}

impl<'a> Members<'a> {
    pub(super) fn new(kv: &'a Kv, flags: &'a Top) -> Self {
        Self { kv, flags, links: kv.store.endpoints.iter().map(|_| None).collect() }
    }

    /// `None` if the store has no counters. It fails if no member answers.
    pub(super) async fn sample(&mut self) -> anyhow::Result<Option<Sample>> {
        let (kv, flags, urls) = (self.kv, self.flags, &self.kv.store.endpoints);
        let asked = urls.iter().zip(&mut self.links).map(|(url, link)| async move {
            // Its member may have restarted.
            if let Some(old) = link
                && let Ok(counted) = ask(kv, flags, old).await
            {
                return Ok(counted);
            }
            *link = None;
            let new = connect(kv, url).await?;
            ask(kv, flags, &new).await.inspect(|_| *link = Some(new))
        });
        let (mut sample, mut counted, mut members) = (Sample::default(), BTreeMap::new(), 0);
        let answers: Vec<anyhow::Result<_>> = join_all(asked).await;
        for ((url, link), answer) in urls.iter().zip(&self.links).zip(answers) {
            match (answer, link) {
                (Ok(Some(traffic)), Some(link)) => {
                    counted.insert(link.id, traffic);
                    members = members.max(link.members);
                }
                (Ok(_), _) => return Ok(None),
                (Err(error), _) => sample.notes.push(format!("{url}: {}", plain(&error))),
            }
        }
        ensure!(!counted.is_empty(), "{}", sample.notes.join("; "));
        if counted.len() < members {
            let note = format!(
                "This counts {} of {members} members; --endpoints can name them all.",
                counted.len()
            );
            sample.notes.push(note);
        }
        Ok(Some(add_up(counted.into_values().collect(), sample)))
    }
}

async fn connect(kv: &Kv, url: &str) -> anyhow::Result<Link> {
    let connection = kv.client().connect(url).await?;
    let list = connection.member_list(false).await?;
    Ok(Link {
        connection,
        id: list.header.unwrap_or_default().member_id,
        members: list.members.len(),
    })
}

async fn ask(kv: &Kv, flags: &Top, link: &Link) -> anyhow::Result<Option<TrafficResponse>> {
    let (grouping, duration_ms) =
        (Some((&flags.groups.grouping()).into()), flags.interval.as_millis() as u64);
    let request = TrafficRequest { grouping, duration_ms };
    let mut client =
        UsageClient::new(link.connection.channel()).max_decoding_message_size(usize::MAX);
    let limit = flags.interval.saturating_add(kv.store.command_timeout.unwrap_or(flags.interval));
    match link.connection.within(limit, client.traffic(request)).await {
        Err(error) if error.has_code(Code::Unimplemented) => Ok(None),
        answer => Ok(Some(answer?.into_inner())),
    }
}

fn add_up(all: Vec<TrafficResponse>, mut sample: Sample) -> Sample {
    let mut clients = Busiest::<(String, String), Counts>::new(usize::MAX);
    let (mut groups, mut last_groups) =
        (Busiest::<Vec<u8>, Counts>::new(usize::MAX), BTreeMap::new());
    sample.seconds =
        all.iter().map(|it| it.duration_ms as f64 / 1e3).sum::<f64>() / all.len() as f64;
    for traffic in all {
        sample.total.add(&traffic.total.unwrap_or_default());
        for ClientTraffic { address, user, counts, last_group } in traffic.clients {
            let name = (address, user);
            clients.update(&name, |row| row.add(&counts.unwrap_or_default()));
            if !last_group.is_empty() {
                last_groups.insert(name, last_group);
            }
        }
        for GroupTraffic { group, counts } in traffic.groups {
            groups.update(&group[..], |row| row.add(&counts.unwrap_or_default()));
        }
    }
    let client = |(name, counts)| {
        let (last_group, (address, user)) = (last_groups.remove(&name).unwrap_or_default(), name);
        ClientTraffic { address, user, counts: Some(counts), last_group }
    };
    Sample {
        clients: Some(clients.sorted().into_iter().map(client).collect()),
        groups: super::rows(groups),
        ..sample
    }
}
