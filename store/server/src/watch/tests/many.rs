//! Tests streams with many watchers, and the catch-up of unsynced watchers.

use std::collections::BTreeMap;

use kijabi_machine::{Caller, KeyRange};
use kijabi_proto::mvccpb::Event;
use kijabi_store_base::limits::WATCH_PREVIOUS_BYTES_MAX;

use super::*;

/// Adds all pending events to `got`, by watch id; returns how often history was read.
async fn drain(session: &mut Session, got: &mut BTreeMap<i64, Vec<Event>>) -> usize {
    let mut history_reads = 0;
    loop {
        let is_drained = session.fetch();
        if let Some(read) = session.catch_up() {
            session.finish_catch_up(&read.await.unwrap().unwrap());
            history_reads += 1;
        }
        for response in take_responses(session) {
            got.entry(response.watch_id).or_default().extend(response.events);
        }
        if is_drained && !session.has_unsynced() {
            return history_reads;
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
    for (keys, with_prev_kv) in [(40, true), (40, false), (2_400, true)] {
        let (mut fixture, mut got) = (Fixture::new(), BTreeMap::new());
        fixture.source.machine.write().tell_previous(with_prev_kv);
        let key = |revision: i64| format!("k{}", revision * 7 % keys);
        (2..2_500).for_each(|revision| fixture.put(&key(revision), "v"));
        fixture.clear_ring();
        let mut session = Session::new(fixture.source.clone());
        let watch = |id: i64| (RANGES[id as usize % 5], [2, 2_400, 2_600][id as usize % 3]);
        for id in 0..20 {
            let ((from, to), start) = watch(id);
            session.handle(&Ok(Caller::Member), request(create(from, to, start)));
            (2_500 + id * 10..2_510 + id * 10)
                .for_each(|revision| fixture.put(&key(revision), "v"));
            if id % 4 == 3 {
                drain(&mut session, &mut got).await;
            }
        }
        session.handle(&Ok(Caller::Member), cancel(1));
        (2_700..2_750).for_each(|revision| fixture.put(&key(revision), "v"));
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
async fn resume(mut fixture: Fixture, watch: pb::WatchCreateRequest) -> (Vec<Event>, usize) {
    fixture.clear_ring();
    let (mut session, mut got) = (Session::new(fixture.source.clone()), BTreeMap::new());
    session.handle(&Ok(Caller::Member), request(watch));
    let history_reads = drain(&mut session, &mut got).await;
    (got.remove(&0).unwrap(), history_reads)
}

#[tokio::test]
async fn a_quiet_key_is_caught_up_without_the_history_of_others() {
    let mut fixture = Fixture::new();
    for revision in 2..5_000 {
        match revision {
            10 | 3_000 => fixture.put("quiet", "v"),
            20 | 4_500 => fixture.delete("quiet"),
            _ => fixture.put("busy", "v"),
        }
    }
    fixture.compact(20);
    let (events, history_reads) = resume(fixture, create("quiet", "", 20)).await;
    assert_eq!((revisions(&events), history_reads), (vec![20, 3_000, 4_500], 1));
}

#[tokio::test]
async fn previous_values_that_are_too_large_to_hold_are_sent_or_the_stream_fails() {
    let (mut fixture, value) = (Fixture::new(), "v".repeat(WATCH_PREVIOUS_BYTES_MAX / 64));
    (0..70).for_each(|number| fixture.put(&format!("k{number}"), &value));
    fixture.delete("k5");
    let all = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    fixture.apply(Command::DeleteRange(all));
    fixture.clear_ring();
    let [mut quick, mut slow] = [72; 2].map(|from| session_with(&fixture, create("k", "l", from)));
    let mut got = BTreeMap::new();
    drain(&mut quick, &mut got).await;
    assert_eq!(got[&0].len(), 70);
    for Event { kv, prev_kv, .. } in got.remove(&0).unwrap() {
        assert!(prev_kv.is_some_and(|it| it.key == kv.unwrap().key && it.value == value));
    }
    let batch = slow.catch_up().unwrap().await.unwrap().unwrap();
    slow.finish_catch_up(&batch);
    // A state in memory has no snapshots, so this makes the read fail.
    fixture.compact(73);
    assert!(std::iter::from_fn(|| slow.next_bytes()).last().unwrap().is_err());
}

#[tokio::test]
async fn watchers_send_a_large_value_without_copying_it() {
    let (mut fixture, value) = (Fixture::new(), "v".repeat(1 << 20));
    let mut sessions = [0; 3].map(|from| session_with(&fixture, create("k", "", from)));
    fixture.put("k", &value);
    fixture.put("k", "small");
    let frames = sessions.each_mut().map(|session| {
        session.fetch();
        std::iter::from_fn(|| session.next_bytes()).map(Result::unwrap).collect::<Vec<_>>()
    });
    let large = |frames: &[bytes::Bytes]| -> Vec<_> {
        frames.iter().filter(|it| it.len() > 1 << 10).map(|it| it.as_ptr_range()).collect()
    };
    for own in &frames {
        assert_eq!(large(own), large(&frames[0]));
        let events = messages(&own.concat()).into_iter().flat_map(|response| response.events);
        let values: Vec<_> = events.map(|event| event.kv.unwrap().value).collect();
        assert!(values == [value.as_str(), "small"]);
    }
}

fn session_with(fixture: &Fixture, watch: pb::WatchCreateRequest) -> Session {
    let mut session = Session::new(fixture.source.clone());
    session.handle(&Ok(Caller::Member), request(watch));
    session
}

#[tokio::test]
async fn a_wide_watch_scans_history_only_if_many_of_its_keys_have_changed() {
    for (from, is_scanned) in [(2, true), (5_000, false)] {
        let mut fixture = Fixture::new();
        let is_watched = |at: &i64| *at < 5_000 || at % 500 == 0;
        for at in 2..9_000 {
            fixture.put(
                &format!("{}{}", if is_watched(&at) { "k" } else { "z" }, at * 7 % 4_999),
                "v",
            );
        }
        let (events, history_reads) = resume(fixture, create("k", "l", from)).await;
        assert_eq!(revisions(&events), (from..9_000).filter(is_watched).collect::<Vec<_>>());
        assert_eq!(history_reads > 1, is_scanned);
    }
}

#[tokio::test]
async fn streams_share_a_history_read_only_if_it_covers_them() {
    let mut fixture = Fixture::new();
    (2..20).for_each(|_| fixture.put("k", "v"));
    fixture.clear_ring();
    let _other = Session::new(fixture.source.clone());
    let read = async |fixture: &Fixture, watch| {
        session_with(fixture, watch).catch_up().unwrap().await.unwrap().unwrap()
    };
    let first = read(&fixture, create("k", "l", 5)).await;
    for (watch, is_shared) in [
        (create("k", "l", 9), true),
        (create("k", "m", 5), false),
        (pb::WatchCreateRequest { prev_kv: false, ..create("k", "l", 5) }, false),
        (create("k", "l", 4), false),
    ] {
        assert_eq!(Arc::ptr_eq(&first, &read(&fixture, watch).await), is_shared);
    }
    fixture.compact(7);
    assert_eq!(read(&fixture, create("k", "l", 5)).await.compacted, 7);
}

#[tokio::test]
async fn idle_watcher_survives_the_compaction_that_cancels_a_slow_one() {
    let (mut fixture, mut got) = (Fixture::new(), BTreeMap::new());
    let mut session = session_with(&fixture, create("busy", "", 0));
    session.handle(&Ok(Caller::Member), request(create("quiet", "", 0)));
    (2..10).for_each(|_| fixture.put("busy", "v"));
    (0..2).for_each(|_| fixture.source.hub.evict_old());
    fixture.compact(9);
    drain(&mut session, &mut got).await;
    fixture.put("busy", "v");
    fixture.put("quiet", "v");
    drain(&mut session, &mut got).await;
    assert_eq!((revisions(&got[&0]), revisions(&got[&1])), (vec![], vec![11]));
}
