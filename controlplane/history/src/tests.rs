//! Compares the history with a model that keeps every full state, and checks its limits.

use std::collections::BTreeMap;
use std::path::Path;

use proptest::collection::vec;
use proptest::prelude::*;

use crate::*;

const DAY: u64 = 86_400_000;
const ROOMY: Settings = Settings { retention: 30 * DAY, budget: 1 << 30 };

/// Hides the objects of the resource `sealed`.
struct Flipping;

impl Content for Flipping {
    fn seal(&self, id: &ObjectId, bytes: Vec<u8>) -> Result<Vec<u8>, Error> {
        Ok(if id.resource == "sealed" { bytes.iter().map(|byte| !byte).collect() } else { bytes })
    }

    fn open(&self, id: &ObjectId, bytes: Vec<u8>) -> Option<Vec<u8>> {
        self.seal(id, bytes).ok()
    }

    fn is_plain(&self, id: &ObjectId, _: &[u8]) -> bool {
        id.resource != "sealed"
    }

    fn is_heartbeat(&self, _: &ObjectId, _: &[u8], after: &[u8]) -> bool {
        after == b"beat"
    }
}

fn open(directory: &Path, settings: Settings) -> History {
    History::open(directory, settings, Box::new(Flipping)).unwrap()
}

fn id(resource: &str, namespace: &str, name: &str) -> ObjectId {
    ObjectId { resource: resource.into(), namespace: namespace.into(), name: name.into() }
}

/// A change whose revision is its time.
fn change<'a>(id: &ObjectId, time: u64, object: Option<&'a str>) -> Change<'a> {
    let at = Position { time, revision: time as i64 };
    Change { id: id.clone(), at, object: object.map(str::as_bytes), ..Change::default() }
}

fn put(history: &History, id: &ObjectId, time: u64, object: Option<&str>) {
    let (mut batch, change) = (history.batch(), change(id, time, object));
    batch.record(&change).unwrap();
    batch.advance(change.at, 0, None);
    batch.commit().unwrap();
    history.trim().unwrap();
}

fn at(history: &History, resource: &str, time: u64) -> BTreeMap<ObjectId, String> {
    let mut all = BTreeMap::new();
    let mut visit = |past: Past| {
        all.insert(past.id, String::from_utf8(past.state.object).unwrap());
        true
    };
    history.visit_at(&[resource], None, time, &mut visit).unwrap();
    all
}

/// All changes, oldest first, read in small pages.
fn listed(history: &History, object: Option<&ObjectId>) -> Vec<Found> {
    let mut before = Some(Position { time: u64::MAX >> 8, revision: 0 });
    let (mut all, object) = (Vec::new(), object.cloned());
    while let Some(bound) = before {
        let (object, with_states) = (object.clone(), true);
        let query = Query { object, before: bound, limit: 7, with_states, ..Query::default() };
        let page = history.changes(&query, &mut |_| true).unwrap();
        all.extend(page.found);
        before = page.next;
    }
    all.reverse();
    all
}

/// A state that is mostly the same as others of its `sort`, and unlike the rest.
fn long(sort: u8, own: &str) -> String {
    let word = |n: u64| (n + u64::from(sort) * 100).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_string();
    (1..30).map(word).collect::<String>() + own
}

/// Whether any key that the database has now holds the text.
fn is_stored(history: &History, text: &str) -> bool {
    let mut all = history
        .db
        .iterator_opt(rocksdb::IteratorMode::Start, database::total_order())
        .map(Result::unwrap);
    all.any(|(_, value)| value.windows(text.len()).any(|window| window == text.as_bytes()))
}

fn has_tail(history: &History, id: &ObjectId) -> bool {
    history.db.get(id.tail()).unwrap().is_some()
}

fn on_disk(directory: &Path, text: &str) -> bool {
    std::fs::read_dir(directory.join("db")).unwrap().any(|entry| {
        let bytes = std::fs::read(entry.unwrap().path()).unwrap_or_default();
        bytes.windows(text.len()).any(|window| window == text.as_bytes())
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn every_state_and_change_is_read_back(
        resource in "sealed|maps",
        steps in vec((0..2_usize, 0..2_usize, 0..60_u8), 1..300),
    ) {
        let directory = tempfile::tempdir().unwrap();
        let history = open(directory.path(), ROOMY);
        let (mut states, mut changes) = (vec![BTreeMap::new()], Vec::new());
        let mut batch = history.batch();
        for (time, (namespace, name, what)) in (1..).zip(steps) {
            let id = id(&resource, ["", "n"][namespace], ["a", "a-1"][name]);
            let mut now = states.last().unwrap().clone();
            let object = (what > 0).then(|| long(what / 40, &format!("{}{time}", "x".repeat(what.into()))));
            let before = match &object {
                Some(object) => now.insert(id.clone(), object.clone()),
                None => now.remove(&id),
            };
            if what % 3 == 0 {
                batch.read_ahead([&id]).unwrap();
            }
            batch.record(&change(&id, time, object.as_deref())).unwrap();
            if what % 5 == 0 {
                batch.commit().unwrap();
                batch = history.batch();
            }
            changes.extend((before != object).then_some((id, time, before, object)));
            states.push(now);
        }
        batch.commit().unwrap();
        for (time, state) in (0..).zip(&states) {
            prop_assert_eq!(&at(&history, &resource, time), state);
        }
        let text = |state: Option<State>| state.map(|it| String::from_utf8(it.object).unwrap());
        let plain = |one: Found| (one.id, one.at.time, text(one.before), text(one.after));
        prop_assert_eq!(&listed(&history, None).into_iter().map(plain).collect::<Vec<_>>(), &changes);
        let one = id(&resource, "n", "a");
        changes.retain(|change| change.0 == one);
        let own: Vec<_> = listed(&history, Some(&one)).into_iter().map(plain).collect();
        prop_assert_eq!(own, changes);
        let existing: Vec<_> = states.last().unwrap().keys().cloned().collect();
        prop_assert_eq!(history.existing(&|_| true).unwrap(), existing);
    }
}

#[test]
fn a_batch_that_is_given_up_leaves_nothing_for_the_next() {
    let directory = tempfile::tempdir().unwrap();
    let history = open(directory.path(), ROOMY);
    let (dropped, kept) = (id("maps", "n", "dropped"), id("maps", "n", &"long".repeat(60)));
    history.batch().record(&change(&dropped, 1, Some("one"))).unwrap();
    put(&history, &kept, 2, Some("two"));
    assert_eq!(at(&history, "maps", 2), [(kept, "two".to_owned())].into());
    assert_eq!(listed(&history, None).len(), 1);
}

#[test]
fn heartbeats_and_rewrites_are_left_out_and_clocks_do_not_reorder() {
    let directory = tempfile::tempdir().unwrap();
    let (history, node) = (open(directory.path(), ROOMY), id("nodes", "", "a"));
    for (time, object) in [(10, "one"), (11, "beat"), (12, "one")] {
        put(&history, &node, time, Some(object));
    }
    let mut batch = history.batch();
    let early = Position { time: 5, revision: 13 };
    batch.record(&Change { at: early, ..change(&node, 0, Some("two")) }).unwrap();
    batch.commit().unwrap();
    let found: Vec<_> =
        listed(&history, None).iter().map(|it| (it.at.time, it.operation)).collect();
    assert_eq!(found, [(10, Operation::Created), (10, Operation::Updated)]);
    assert_eq!(at(&history, "nodes", 10)[&node], "two");
}

#[test]
fn a_busy_object_or_namespace_does_not_push_the_others_out() {
    let directory = tempfile::tempdir().unwrap();
    let history = open(directory.path(), Settings { budget: 100_000, ..ROOMY });
    let (quiet, busy) = (id("maps", "n", "quiet"), id("maps", "n", "busy"));
    put(&history, &quiet, 1, Some("first"));
    put(&history, &quiet, 2, Some("second"));
    for time in 3..5_000 {
        put(&history, &busy, time, Some(&format!("state {time}")));
        put(&history, &id("maps", "flood", &time.to_string()), time, Some("new"));
    }
    assert!(history.summary(5_000).unwrap().bytes <= 100_000);
    assert_eq!(at(&history, "maps", 1)[&quiet], "first");
    assert_eq!(history.begins_in("n"), 0);
    assert!(history.begins_in("flood") > 3_000);
    let kept = listed(&history, Some(&busy));
    let (merged, earlier) = (&kept[kept.len() - 1], &kept[kept.len() - 2]);
    assert_eq!((merged.missing_since, merged.at.time), (earlier.at.time + 1, 4_999));
    assert_eq!(merged.before, earlier.after);
    assert_eq!(at(&history, "maps", 4_999)[&busy], "state 4999");
    assert_eq!(at(&history, "maps", 4)[&busy], "state 4");
}

/// Creates and deletes `count` objects of about 700 bytes, from `time` on.
fn churn(history: &History, namespace: &str, count: u8, time: u64) {
    for (index, time) in (0..count).zip((time..).step_by(2)) {
        let map = id("maps", namespace, &index.to_string());
        put(history, &map, time, Some(&long(index, "")));
        put(history, &map, time + 1, None);
    }
}

#[test]
fn short_lived_namespaces_do_not_push_out_a_larger_and_newer_one() {
    for pause in [100, DAY / 10] {
        let directory = tempfile::tempdir().unwrap();
        let history = open(directory.path(), Settings { budget: 100_000, ..ROOMY });
        for run in 0..80 {
            churn(&history, &format!("ci-{run}"), 3, 1 + run * pause);
        }
        churn(&history, "shop", 50, 81 * pause);
        assert!(history.summary(0).unwrap().bytes <= 100_000);
        assert_eq!(["shop", "ci-79"].map(|it| history.begins_in(it)), [0, 0], "{pause}");
        assert!(history.begins_in("ci-0") > 0);
    }
}

#[test]
fn what_is_older_than_a_day_goes_first_and_a_small_share_of_today_stays() {
    let directory = tempfile::tempdir().unwrap();
    let history = open(directory.path(), Settings { budget: 100_000, ..ROOMY });
    churn(&history, "old", 2, 1);
    churn(&history, "quiet", 2, 2 * DAY);
    for (namespace, time) in [("a", 1_000), ("b", 2_000), ("c", 3_000), ("d", 4_000)] {
        churn(&history, namespace, 55, 2 * DAY + time);
    }
    assert_eq!(["old", "quiet", "d"].map(|it| history.begins_in(it)), [4, 0, 0]);
    assert!(history.begins_in("a") > 0);
    assert!(history.begins_in_all() >= history.begins_in("a"));
}

#[test]
fn old_changes_expire_and_the_objects_stay() {
    let directory = tempfile::tempdir().unwrap();
    let history = open(directory.path(), ROOMY);
    let (kept, gone) = (id("maps", "a", "kept"), id("maps", "b", "gone"));
    put(&history, &kept, 1, Some("one"));
    put(&history, &gone, 2, Some("one"));
    put(&history, &gone, 3, None);
    put(&history, &kept, 20 * DAY, Some("two"));
    history.expire(31 * DAY).unwrap();
    assert_eq!(listed(&history, None).len(), 1);
    assert_eq!(at(&history, "maps", DAY), [(kept, "one".to_owned())].into());
    assert_eq!(history.summary(31 * DAY).unwrap().begins, DAY);
    history.expire(60 * DAY).unwrap();
    drop(history);
    assert!(open(directory.path(), ROOMY).totals.read().namespaces.is_empty());
}

#[test]
fn what_is_sealed_or_erased_is_not_in_the_files() {
    let directory = tempfile::tempdir().unwrap();
    let (history, map) = (open(directory.path(), ROOMY), id("maps", "n", "a"));
    put(&history, &id("sealed", "n", "a"), 1, Some("Qz7-hidden"));
    put(&history, &id("sealed", "n", "a"), 2, Some("other"));
    put(&history, &map, 3, Some("Wx9-leaked"));
    history.db.flush().unwrap();
    put(&history, &map, 4, Some("clean"));
    assert!(on_disk(directory.path(), "Wx9-leaked") && !on_disk(directory.path(), "Qz7-hidden"));
    let mut batch = history.batch();
    batch.erase(&change(&map, 5, None)).unwrap();
    batch.commit().unwrap();
    assert!(!on_disk(directory.path(), "Wx9-leaked"));
    let found: Vec<_> = listed(&history, Some(&map)).iter().map(|it| it.operation).collect();
    assert_eq!(found, [Operation::Erased]);
    assert!(at(&history, "maps", 4).is_empty());
    assert_eq!(at(&history, "maps", 5)[&map], "clean");
}

#[test]
fn only_a_small_change_of_what_is_not_sealed_leaves_the_head_alone() {
    let directory = tempfile::tempdir().unwrap();
    let history = open(directory.path(), ROOMY);
    let (plain, sealed) = (id("maps", "n", "a"), id("sealed", "n", "a"));
    let steps = [(0, false), (0, true), (0, true), (1, false), (1, true)];
    for (time, (sort, is_small)) in (1..).zip(steps) {
        let head = history.db.get(plain.head()).unwrap();
        for id in [&plain, &sealed] {
            put(&history, id, time, Some(&long(sort, &time.to_string())));
        }
        assert_eq!(history.db.get(plain.head()).unwrap() == head, is_small, "{time}");
        assert_eq!([&plain, &sealed].map(|id| has_tail(&history, id)), [is_small, false]);
    }
    put(&history, &plain, 9, None);
    assert!(!has_tail(&history, &plain));
}

#[test]
fn an_earlier_state_leaves_the_head_when_it_is_erased_expires_or_is_merged() {
    let erase = |history: &History, id: &ObjectId| {
        let mut batch = history.batch();
        batch.erase(&change(id, 5, None)).unwrap();
        batch.commit().unwrap();
    };
    let expire = |history: &History, _: &ObjectId| history.expire(31 * DAY).unwrap();
    let flood = |history: &History, id: &ObjectId| {
        (3..999).for_each(|time| put(history, id, time, Some(&long(0, &time.to_string()))));
        put(history, id, 999, Some(&long(0, "clean")));
        assert!(!has_tail(history, id));
        history.expire(31 * DAY).unwrap();
    };
    for end in [erase as fn(&History, &ObjectId), expire, flood] {
        let directory = tempfile::tempdir().unwrap();
        let history = open(directory.path(), Settings { budget: 100_000, ..ROOMY });
        let map = id("maps", "n", "a");
        put(&history, &map, 1, Some(&long(0, "Wx9-leaked")));
        put(&history, &map, 2, Some(&long(0, "clean")));
        assert!(has_tail(&history, &map) && is_stored(&history, "Wx9-leaked"));
        end(&history, &map);
        assert!(!is_stored(&history, "Wx9-leaked"));
        assert_eq!(at(&history, "maps", 31 * DAY)[&map], long(0, "clean"));
    }
}

#[test]
fn a_history_of_format_1_is_read_and_goes_on() {
    let directory = tempfile::tempdir().unwrap();
    let (history, map) = (open(directory.path(), ROOMY), id("maps", "n", "a"));
    let (first, second) = (long(0, "first"), long(0, "second"));
    let place = Position { time: 1, revision: 1 };
    let mut head = b"\x08\x01\x10\x01".to_vec();
    prost::encoding::string::encode(5, &first, &mut head);
    for (key, value) in [
        (keys::EXTENT.to_vec(), &b"\x08\x01\x18\x01\x20\x01"[..]),
        (keys::usage("n"), b"\x08\x37\x18\x01"),
        (map.record(place).to_vec(), b"\x08\x01"),
        (map.head().to_vec(), &head),
        (map.index(place).to_vec(), b"\x08\x37"),
    ] {
        history.db.put(key, value).unwrap();
    }
    drop(history);
    let history = open(directory.path(), ROOMY);
    put(&history, &map, 20 * DAY, Some(&second));
    assert_eq!([1, 20 * DAY].map(|time| at(&history, "maps", time)[&map].clone()), [first, second]);
    history.expire(31 * DAY).unwrap();
    assert_eq!(listed(&history, None).len(), 1);
    assert_eq!(history.totals.read().extent.as_ref().unwrap().format, 2);
}

#[test]
fn a_dump_replaces_a_history_whole_or_not_at_all() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (source, target) = (open(from.path(), ROOMY), open(to.path(), ROOMY));
    put(&source, &id("maps", "n", "a"), 1, Some("one"));
    put(&source, &id("maps", "n", "a"), 2, Some("two"));
    put(&target, &id("maps", "own", "b"), 3, Some("own"));
    let mut dump = Vec::new();
    assert!(dump_directory(from.path(), &mut dump).unwrap());
    let mut altered = dump.clone();
    altered[dump.len() / 2] ^= 1;
    for bad in [&dump[..dump.len() - 12], &altered, b"", b"something else"] {
        std::fs::write(to.path().join(IMPORT_FILE), bad).unwrap();
        assert!(matches!(target.import(), Err(Error::Damaged(_))));
        assert_eq!(listed(&target, None).len(), 1);
    }
    std::fs::write(to.path().join(IMPORT_FILE), dump).unwrap();
    target.import().unwrap();
    assert_eq!(listed(&target, None), listed(&source, None));
    assert_eq!(target.summary(3), source.summary(3));
    assert!(!to.path().join(IMPORT_FILE).exists());
}

#[test]
fn a_newer_format_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let newer = stored::Extent { format: stored::FORMAT + 1, ..Default::default() };
    open(directory.path(), ROOMY)
        .db
        .put(keys::EXTENT, prost::Message::encode_to_vec(&newer))
        .unwrap();
    let opened = History::open(directory.path(), ROOMY, Box::new(Flipping));
    assert!(matches!(opened, Err(Error::TooNew(3))));
}

#[test]
fn a_crash_loses_only_the_unsettled_tail_of_a_burst() {
    let directory = tempfile::tempdir().unwrap();
    let history = open(directory.path(), ROOMY);
    // The files as a crash would leave them: how far they reach, and how many objects they have.
    let after_a_crash = || {
        let copy = tempfile::tempdir().unwrap();
        std::fs::create_dir(copy.path().join("db")).unwrap();
        for file in std::fs::read_dir(directory.path().join("db")).unwrap().flatten() {
            // An old log may be deleted meanwhile.
            let _ = std::fs::copy(file.path(), copy.path().join("db").join(file.file_name()));
        }
        let left = open(copy.path(), ROOMY);
        (left.summary(0).unwrap().revision, at(&left, "maps", 9).len())
    };
    put(&history, &id("maps", "a", "first"), 1, Some(&"x".repeat(limits::BURST_BATCH_BYTES)));
    put(&history, &id("maps", "a", "large"), 2, Some(&"x".repeat(limits::BURST_LOGGED_BYTES)));
    put(&history, &id("maps", "a", "later"), 3, Some("x"));
    assert_eq!(after_a_crash(), (1, 1));
    history.settle().unwrap();
    assert_eq!(after_a_crash(), (3, 3));
    put(&history, &id("maps", "a", "last"), 4, Some("x"));
    assert_eq!(after_a_crash(), (4, 4));
}

#[test]
fn a_wrong_clock_neither_expires_nor_misdates() {
    const START: u64 = 21_000 * DAY;
    let directory = tempfile::tempdir().unwrap();
    let map = id("maps", "n", "a");
    let boot = |now: u64, elapsed: u64, revision: i64| {
        let history = open(directory.path(), ROOMY);
        history.expire(history.check_clock(now, elapsed).unwrap()).unwrap();
        let (mut batch, text) = (history.batch(), revision.to_string());
        let at = Position { time: now, revision };
        batch.record(&Change { at, ..change(&map, 0, Some(&text)) }).unwrap();
        batch.advance(at, now, None);
        batch.commit().unwrap();
        listed(&history, Some(&map)).iter().map(|it| it.at.time - START).collect::<Vec<_>>()
    };
    boot(START, 0, 1);
    boot(START + 700 * DAY, 10, 2);
    boot(START + 701 * DAY, 10, 3);
    assert_eq!(boot(START + 500, 0, 4), [0, 20, 20, 500]);
    assert_eq!(at(&open(directory.path(), ROOMY), "maps", START + 499)[&map], "3");
    assert_eq!(boot(5, 0, 5), [0, 20, 20, 500, 500], "a clock that is behind moves nothing");
    assert_eq!(boot(START + 90 * DAY, DAY, 6).len(), 6);
    assert_eq!(boot(START + 90 * DAY, 0, 7).len(), 2, "a clock that holds is believed");
}

#[test]
fn writes_of_the_status_do_not_take_an_edits_author() {
    let directory = tempfile::tempdir().unwrap();
    let history = open(directory.path(), Settings { budget: 100_000, ..ROOMY });
    let (map, alice) = (id("maps", "n", "a"), Author { user: "alice".into(), ..Author::default() });
    let status = Author { subresource: "status".into(), ..Author::default() };
    for time in 1..1_000 {
        let author = Some(if (700..702).contains(&time) { &alice } else { &status });
        let mut batch = history.batch();
        batch.record(&Change { author, ..change(&map, time, Some(&time.to_string())) }).unwrap();
        batch.commit().unwrap();
    }
    let mut kept = listed(&history, Some(&map));
    assert!(kept.len() < 500);
    kept.retain(|it| it.author.as_ref() != Some(&status));
    let edits: Vec<_> = kept.into_iter().map(|it| (it.at.time, it.author)).collect();
    assert_eq!(edits, [(700, Some(alice.clone())), (701, Some(alice))]);
}

/// RocksDB alone never returns from this.
#[test]
fn a_record_of_the_wal_that_looks_recycled_is_damage() {
    let directory = tempfile::tempdir().unwrap();
    let history = open(directory.path(), ROOMY);
    put(&history, &id("maps", "n", "a"), 1, Some("one"));
    put(&history, &id("maps", "n", "a"), 2, Some("two"));
    drop(history);
    let files = std::fs::read_dir(directory.path().join(database::DATABASE)).unwrap();
    let logs = files.map(|it| it.unwrap().path());
    let wal = logs.filter(|it| it.extension() == Some("log".as_ref())).max().unwrap();
    let mut bytes = std::fs::read(&wal).unwrap();
    let second = 7 + usize::from(u16::from_le_bytes([bytes[4], bytes[5]]));
    bytes[second + 6] ^= 4;
    std::fs::write(&wal, bytes).unwrap();
    let opened = History::open(directory.path(), ROOMY, Box::new(Flipping));
    assert!(matches!(opened, Err(Error::Damaged(why)) if why.contains(wal.to_str().unwrap())));
    assert!(matches!(dump_directory(directory.path(), &mut Vec::new()), Err(Error::Damaged(_))));
}
