//! Streams with many watches, and watches with a long history behind them.

use std::collections::BTreeMap;

use kijabi_base::limits::WATCH_PREVIOUS_BYTES_MAX;
use kijabi_machine::{Caller, KeyRange};
use kijabi_proto::mvccpb::Event;

use super::*;

/// Adds the events that are due to `got`, by watch; returns how often history was read.
async fn drain(session: &mut Session, got: &mut BTreeMap<i64, Vec<Event>>) -> usize {
    let mut readings = 0;
    loop {
        let all_taken = session.pick_up();
        if let Some(reading) = session.catch_up() {
            session.finish_round(&reading.await.unwrap().unwrap());
            readings += 1;
        }
        for response in taken(session) {
            got.entry(response.watch_id).or_default().extend(response.events);
        }
        if all_taken && !session.is_behind() {
            return readings;
        }
    }
}

fn revisions(events: &[Event]) -> Vec<i64> {
    events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect()
}

#[tokio::test]
async fn each_of_many_watches_gets_its_own_events_once() {
    const RANGES: [(&str, &str); 5] =
        [("k3", ""), ("k1", "k2"), ("k15", "k4"), ("k8", "\0"), ("z", "")];
    for (keys, tell_previous) in [(40, true), (40, false), (2_400, true)] {
        let (mut world, mut got) = (World::new(), BTreeMap::new());
        world.source.machine.write().tell_previous(tell_previous);
        let key = |revision: i64| format!("k{}", revision * 7 % keys);
        (2..2_500).for_each(|revision| world.put(&key(revision), "v"));
        world.forget_ring();
        let mut session = Session::new(world.source.clone());
        let watch = |id: i64| (RANGES[id as usize % 5], [2, 2_400, 2_600][id as usize % 3]);
        for id in 0..20 {
            let ((from, to), start) = watch(id);
            session.handle(&Ok(Caller::Member), request(create(from, to, start)));
            (2_500 + id * 10..2_510 + id * 10).for_each(|revision| world.put(&key(revision), "v"));
            if id % 4 == 3 {
                drain(&mut session, &mut got).await;
            }
        }
        session.handle(&Ok(Caller::Member), cancel(1));
        (2_700..2_750).for_each(|revision| world.put(&key(revision), "v"));
        drain(&mut session, &mut got).await;
        for id in 0..20 {
            let (((from, to), start), end) = (watch(id), if id == 1 { 2_700 } else { 2_750 });
            let range = KeyRange::of(from.as_bytes(), to.as_bytes());
            let expected: Vec<_> =
                (start..end).filter(|at| range.contains(key(*at).as_bytes())).collect();
            assert_eq!(revisions(&got[&id]), expected, "watch {id} among {keys} keys");
        }
    }
}

/// The events of a watch that begins in the past, and how often history was read for it.
async fn resume(mut world: World, watch: pb::WatchCreateRequest) -> (Vec<Event>, usize) {
    world.forget_ring();
    let (mut session, mut got) = (Session::new(world.source.clone()), BTreeMap::new());
    session.handle(&Ok(Caller::Member), request(watch));
    let readings = drain(&mut session, &mut got).await;
    (got.remove(&0).unwrap(), readings)
}

#[tokio::test]
async fn a_quiet_key_is_caught_up_without_the_history_of_others() {
    let mut world = World::new();
    for revision in 2..5_000 {
        match revision {
            10 | 3_000 => world.put("quiet", "v"),
            20 | 4_500 => world.delete("quiet"),
            _ => world.put("busy", "v"),
        }
    }
    world.compact(20);
    let (events, readings) = resume(world, create("quiet", "", 20)).await;
    assert_eq!((revisions(&events), readings), (vec![20, 3_000, 4_500], 1));
}

#[tokio::test]
async fn previous_values_that_are_too_large_to_hold_are_sent_or_the_stream_fails() {
    let (mut world, value) = (World::new(), "v".repeat(WATCH_PREVIOUS_BYTES_MAX / 64));
    (0..70).for_each(|number| world.put(&format!("k{number}"), &value));
    world.delete("k5");
    let all = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    world.apply(Command::DeleteRange(all));
    world.forget_ring();
    let [mut quick, mut slow] = [72; 2].map(|from| watching(&world, create("k", "l", from)));
    let mut got = BTreeMap::new();
    drain(&mut quick, &mut got).await;
    assert_eq!(got[&0].len(), 70);
    for Event { kv, prev_kv, .. } in got.remove(&0).unwrap() {
        assert!(prev_kv.is_some_and(|it| it.key == kv.unwrap().key && it.value == value));
    }
    let round = slow.catch_up().unwrap().await.unwrap().unwrap();
    slow.finish_round(&round);
    // A state in memory has no snapshots, so this makes the read fail.
    world.compact(73);
    assert!(std::iter::from_fn(|| slow.next_bytes()).last().unwrap().is_err());
}

fn watching(world: &World, watch: pb::WatchCreateRequest) -> Session {
    let mut session = Session::new(world.source.clone());
    session.handle(&Ok(Caller::Member), request(watch));
    session
}

#[tokio::test]
async fn a_wide_watch_scans_history_only_if_many_of_its_keys_have_changed() {
    for (from, is_scanned) in [(2, true), (5_000, false)] {
        let mut world = World::new();
        let is_watched = |at: &i64| *at < 5_000 || at % 500 == 0;
        for at in 2..9_000 {
            world.put(
                &format!("{}{}", if is_watched(&at) { "k" } else { "z" }, at * 7 % 4_999),
                "v",
            );
        }
        let (events, readings) = resume(world, create("k", "l", from)).await;
        assert_eq!(revisions(&events), (from..9_000).filter(is_watched).collect::<Vec<_>>());
        assert_eq!(readings > 1, is_scanned);
    }
}

#[tokio::test]
async fn streams_share_a_reading_only_if_it_has_what_they_want() {
    let mut world = World::new();
    (2..20).for_each(|_| world.put("k", "v"));
    world.forget_ring();
    let _other = Session::new(world.source.clone());
    let read = async |world: &World, watch| {
        watching(world, watch).catch_up().unwrap().await.unwrap().unwrap()
    };
    let first = read(&world, create("k", "l", 5)).await;
    for (watch, is_shared) in [
        (create("k", "l", 9), true),
        (create("k", "m", 5), false),
        (pb::WatchCreateRequest { prev_kv: false, ..create("k", "l", 5) }, false),
        (create("k", "l", 4), false),
    ] {
        assert_eq!(Arc::ptr_eq(&first, &read(&world, watch).await), is_shared);
    }
    world.compact(7);
    assert_eq!(read(&world, create("k", "l", 5)).await.compacted, 7);
}

#[tokio::test]
async fn a_quiet_watch_outlives_the_compaction_that_ends_its_slow_neighbour() {
    let (mut world, mut got) = (World::new(), BTreeMap::new());
    let mut session = watching(&world, create("busy", "", 0));
    session.handle(&Ok(Caller::Member), request(create("quiet", "", 0)));
    (2..10).for_each(|_| world.put("busy", "v"));
    (0..2).for_each(|_| world.source.hub.forget_old());
    world.compact(9);
    drain(&mut session, &mut got).await;
    world.put("busy", "v");
    world.put("quiet", "v");
    drain(&mut session, &mut got).await;
    assert_eq!((revisions(&got[&0]), revisions(&got[&1])), (vec![], vec![11]));
}
