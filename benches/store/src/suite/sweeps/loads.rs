//! The loads of the sweeps, each as a command line so that it can also be run alone.
//!
//! The loads of a group share a store and its data, in order. Each group starts new servers.

use anyhow::Context as _;

use super::figure::Figure::{
    self, CaughtUp, CpuMicros, Each, Events, EventsP99, Max, MaxOverP50, P50, P99, PerSecond, Rss,
    RssOwn, Seconds,
};
use super::{Compare, Storage};
use crate::load::args::Bench;

/// The load whose throughput on the peer is the peak.
pub(super) const PEAK: &str = "put, 256 clients, closed loop";
/// In place of a command line: a member is killed and started again, or the leader is killed.
pub(super) const RECOVERY: &str = "recovery";
pub(super) const LEADER_LOSS: &str = "leader loss";
const USUAL: &[Figure] = &[PerSecond, CpuMicros, P99];

#[derive(Clone, Debug)]
pub(super) struct Load {
    pub(super) id: String,
    /// The arguments of `kijabi bench`; `{rate}` stands for 70 % of the peak.
    pub(super) line: String,
    pub(super) figures: &'static [Figure],
    /// How many of the figures, from the first, the summary has.
    pub(super) main: usize,
    /// The series it is a point of, and where on the axis.
    pub(super) point: Option<(&'static str, u64)>,
}

fn load(id: &str, line: &str, figures: &'static [Figure], main: usize) -> Load {
    Load { id: id.into(), line: line.into(), figures, main, point: None }
}

impl Load {
    fn at(self, series: &'static str, x: u64) -> Self {
        Self { point: Some((series, x)), ..self }
    }

    /// Whether it depends on the rate or the keys of `other`.
    fn needs(&self, other: &Self) -> bool {
        let fills = other.line.starts_with("range") && !other.line.contains("--filled");
        other.id == PEAK || fills && (self.line == RECOVERY || self.line.contains("--filled"))
    }
}

/// The groups of one setup, each with its rounds. Series, and loads that take minutes, run once.
pub(super) fn plan(storage: Storage, members: usize, args: &Compare) -> Vec<(u32, Vec<Load>)> {
    let all = args.rounds.max(1) as u32;
    let (few, many) = ((all, puts(&[1, 64, 1_000])), (all, puts(&[8_000])));
    let mut groups = match (storage, members) {
        (Storage::Tmpfs, 1) => {
            let mut groups = vec![(all, puts(&[1, 8, 64, 256, 1_000])), many];
            groups.extend(
                [others(), reads(), fan_out(false), fan_out(true), idle()].map(|it| (all, it)),
            );
            groups.extend([(1, behind()), (1, value_sizes())]);
            groups
        }
        (Storage::Disk, 1) => vec![few, many, (1, large(args.store_gib))],
        (Storage::Tmpfs, 3) => {
            let killed = load("leader killed to first write", LEADER_LOSS, &[Seconds], 1);
            vec![few, many, (all, reads()[..2].to_vec()), (all, vec![killed])]
        }
        (Storage::Disk, 3) => vec![(all, puts(&[1, 1_000]))],
        _ => vec![(1, puts(&[64, 1_000]))],
    };
    if members == 1 {
        groups.push((all, at_peak()));
        for keys in (4..=args.keys_max.max(1).ilog10()).map(|it| 10_u64.pow(it)) {
            let is_main = keys == 1_000_000 && storage == Storage::Tmpfs;
            groups.push((if is_main { all } else { 1 }, sizes(keys, is_main.into())));
        }
    }
    for (_, loads) in groups.iter_mut().filter(|_| !args.only.is_empty()) {
        let mut wanted = loads.clone();
        wanted.retain(|it| args.only.iter().any(|only| it.id.contains(only.as_str())));
        loads.retain(|load| wanted.iter().any(|it| it.id == load.id || it.needs(load)));
    }
    groups.retain(|it| !it.1.is_empty());
    groups
}

fn puts(all: &[u64]) -> Vec<Load> {
    let put = |&clients: &u64| {
        let main = if clients == 1_000 { 2 } else { matches!(clients, 1 | 8_000).into() };
        let line = format!("put --clients={clients} --conns={}", clients.min(100));
        load(&format!("put, {clients} clients"), &line, USUAL, main).at("put", clients)
    };
    all.iter().map(put).collect()
}

fn others() -> Vec<Load> {
    let all = [
        ("compare-and-put, 256 clients", "txn --clients=256 --conns=100"),
        ("reads and puts, 256 clients", "mixed --clients=256 --conns=100"),
        ("kubernetes, 64 clients", "kubernetes --clients=64 --conns=20"),
        ("lease grant, 256 clients", "lease-grant --clients=256 --conns=100"),
        ("lease keep-alive, 256 clients", "lease-keep-alive --clients=256 --conns=100"),
    ];
    all.map(|(id, line)| load(id, line, USUAL, 0)).into()
}

fn reads() -> Vec<Load> {
    let get = "range --clients=1000 --conns=100";
    let page = "range --read=page --limit=500 --val-size=1024 --clients=64 --conns=20";
    let list = |how: &str| format!("range --read={how} --filled --clients=4 --conns=4");
    vec![
        load("get, 1000 clients", get, USUAL, 2),
        load("serializable get, 1000 clients", &format!("{get} --serializable --filled"), USUAL, 2),
        load("range of 500 x 1 KB", page, &[PerSecond, CpuMicros], 1),
        load("list of 10,000 x 1 KB at once", &list("all"), &[PerSecond, CpuMicros], 0),
        load("the same in pages of 500", &list("pages"), &[PerSecond, CpuMicros], 0),
    ]
}

fn fan_out(prev_kv: bool) -> Vec<Load> {
    let (name, flag) = if prev_kv { (" with prev_kv", " --prev-kv") } else { ("", "") };
    let series = if prev_kv { "fan-out with prev_kv" } else { "fan-out" };
    let fan = |watchers: u64| {
        let line = format!("watch-fanout --clients=1 --conns=100 --watchers={watchers}{flag}");
        let (id, is_main) = (format!("fan-out to {watchers} watchers{name}"), watchers == 1_000);
        let figures: &[Figure] = if is_main { &[Events, P99] } else { &[Events] };
        load(&id, &line, figures, is_main.into()).at(series, watchers)
    };
    let line = format!("watch-latency --clients=8 --conns=100 --watchers=1000 --rate=50{flag}");
    let paced = load(&format!("50 puts/s with 1,000 watchers{name}"), &line, &[P99, EventsP99], 1);
    vec![fan(1), fan(10), fan(100), fan(1_000), paced]
}

fn idle() -> Vec<Load> {
    let apart = "watch-idle --watchers=1000 --conns=1000";
    let shared = "watch-idle --watchers=100000 --per-stream=100 --conns=100";
    vec![
        load("1,000 idle watches, a connection each", apart, &[Each], 1),
        load("100,000 idle watches", shared, &[Rss], 1),
    ]
}

fn behind() -> Vec<Load> {
    let id = "puts with a watcher 500,000 revisions behind";
    vec![
        load(id, "watch-behind --clients=64 --conns=32", &[PerSecond, P99, Max, CaughtUp], 0),
        load("the same store without it", "put --clients=64 --conns=32", &[PerSecond, P99, Max], 0),
    ]
}

fn value_sizes() -> Vec<Load> {
    let put = |bytes: u64| {
        let line = format!("put --clients=64 --conns=32 --keys=1000 --val-size={bytes}");
        load(&format!("put of {bytes} bytes, 64 clients"), &line, &[PerSecond, P99], 0)
            .at("value size", bytes)
    };
    [64, 256, 1_024, 4_096, 16_384, 65_536, 262_144].map(put).into()
}

fn at_peak() -> Vec<Load> {
    let paced = "put --clients=256 --conns=100 --rate={rate}";
    let id = "the same with compaction, defragmentation and a snapshot";
    let line = "mixed --reads=0 --keys=100000 --clients=256 --conns=100 --rate={rate}";
    vec![
        load(PEAK, "put --clients=256 --conns=100", &[PerSecond], 0),
        load("puts at 70 % of etcd's peak", paced, &[P99, P50, CpuMicros], 1),
        load(id, &format!("{line} --maintenance"), &[Max, MaxOverP50], 2),
    ]
}

/// Memory, read cost and recovery time with this many keys.
fn sizes(keys: u64, main: usize) -> Vec<Load> {
    let id = |name: &str| format!("{name} with {keys} keys");
    let one = |name: &str, line: &str, figures: &'static [Figure], main: usize| {
        let line = format!("{line} --keys={keys} --key-size=64 --val-size=256");
        load(&id(name), &line, figures, main)
    };
    let read = |how: &str| format!("range{how} --filled --clients=1 --conns=1");
    vec![
        one("memory", "range --read=key --clients=64", &[Rss, RssOwn], main).at("memory", keys),
        one("get", &read(""), &[P50, P99], 0).at("get", keys),
        one("count", &read(" --read=count"), &[P50, P99], 0).at("count", keys),
        one("page of 500", &read(" --read=page"), &[P50, P99], 0).at("page", keys),
        one("put", "put --clients=64 --conns=32", &[PerSecond, P99], 0).at("put by keys", keys),
        load(&id("SIGKILL to serving"), RECOVERY, &[Seconds], main).at("recovery", keys),
    ]
}

/// A store that is too large to be expected to fit in memory.
fn large(gib: u64) -> Vec<Load> {
    const VALUE_BYTES: u64 = 16_384;
    let keys = (gib << 30) / VALUE_BYTES;
    let line = format!("range --read=key --keys={keys} --val-size={VALUE_BYTES} --clients=16");
    let store = load(&format!("a store of {gib} GiB"), &line, &[Rss, RssOwn, P99], 0);
    if keys == 0 { Vec::new() } else { vec![store] }
}

/// The load of a command line, within the limits of `args`.
pub(super) fn parse(line: &str, args: &Compare) -> anyhow::Result<Bench> {
    // Compaction and the like need some time, and so does a first answer to each of thousands.
    let many = line.contains("--clients=8000") && args.clients_max >= 8_000;
    let (each, warm_up) = match () {
        () if many => (args.each * 3, args.each),
        () if line.contains("--maintenance") => (args.each * 2, args.each / 4),
        () => (args.each, args.each / 4),
    };
    let mut bench = Bench::parse(line.split(' ')).with_context(|| line.to_owned())?;
    (bench.common.duration, bench.common.warm_up, bench.common.quiet) = (each, warm_up, true);
    bench.common.clients = bench.common.clients.min(args.clients_max);
    bench.common.conns = bench.common.conns.min(args.conns_max);
    Ok(bench)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::defaults;

    #[test]
    fn every_line_can_be_parsed_and_names_are_told_apart() {
        let args: Compare = defaults().unwrap();
        for storage in [Storage::Tmpfs, Storage::Disk] {
            for members in [1, 3, 5] {
                let mut names = std::collections::BTreeSet::new();
                for load in plan(storage, members, &args).into_iter().flat_map(|it| it.1) {
                    if load.figures != [Seconds] {
                        parse(&load.line.replace("{rate}", "100"), &args).unwrap();
                    }
                    assert!(names.insert(load.id.clone()), "{} twice", load.id);
                }
                assert!(!names.is_empty());
            }
        }
    }

    #[test]
    fn selecting_a_load_includes_its_prerequisites() {
        for [first, only] in [
            [PEAK, "puts at 70 % of etcd's peak"],
            ["memory with 10000 keys", "SIGKILL to serving with 10000 keys"],
        ] {
            let args = Compare { only: vec![only.into()], ..defaults().unwrap() };
            let loads = plan(Storage::Tmpfs, 1, &args).into_iter().flat_map(|it| it.1);
            assert_eq!(loads.map(|it| it.id).collect::<Vec<_>>(), [first, only]);
        }
    }
}
