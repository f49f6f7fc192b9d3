//! Fills a history with changes of pods and prints what they take and how fast they are read.
//!
//! `cargo run --release -p kijabi-history --example history_figures -- POD.json CHANGES`
//!
//! The file is one pod, as `kubectl get --raw` prints it. Each of 10,000 copies of it, a thousand in a
//! namespace, is changed in turn: a label, and the time of one of its managers. A pod's turn has more
//! changes in a larger history, which makes the filling cheaper.
#![expect(clippy::print_stdout, clippy::disallowed_types, reason = "a benchmark")]

use std::time::{Duration, Instant};

use kijabi_history::{Author, Change, Content, Error, History, ObjectId, Position, Settings};

const PODS: u64 = 10_000;
const BEGINS: u64 = 1_800_000_000_000;

struct Plain;

impl Content for Plain {
    fn seal(&self, _: &ObjectId, bytes: Vec<u8>) -> Result<Vec<u8>, Error> {
        Ok(bytes)
    }

    fn open(&self, _: &ObjectId, bytes: Vec<u8>) -> Option<Vec<u8>> {
        Some(bytes)
    }

    fn is_plain(&self, _: &ObjectId, _: &[u8]) -> bool {
        true
    }

    fn is_heartbeat(&self, _: &ObjectId, _: &[u8], _: &[u8]) -> bool {
        false
    }
}

fn scattered(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16
}

fn id(pod: u64) -> ObjectId {
    let (namespace, name) = (format!("team-{}", pod / 1_000), format!("web-{:x}", scattered(pod)));
    ObjectId { resource: "pods".into(), namespace, name }
}

/// The time that recording took.
fn fill(history: &History, pod: &str, changes: u64) -> Result<Duration, Error> {
    let (user, client) = ("system:serviceaccount:team:deployer".into(), "kubectl/v1.36.0".into());
    let author = Author { user, client, verb: "patch".into(), ..Author::default() };
    let (mut batch, mut took) = (history.batch(), Duration::ZERO);
    let turn = changes.div_ceil(PODS * 20);
    for number in 0..changes {
        let id = id(scattered(number / turn) % PODS);
        let label = format!(r#""labels":{{"pod":"{}","build":"{:x}","#, id.name, scattered(number));
        let object = pod.replacen(r#""labels":{"#, &label, 1);
        let object = object.replacen(r#""time":""#, &format!(r#""time":"{number}"#), 1);
        let at = Position { time: BEGINS + number * 100, revision: number as i64 + 1 };
        let (author, object, began) = (Some(&author), Some(object.as_bytes()), Instant::now());
        batch.record(&Change { id, at, author, object, missing_since: 0 })?;
        if number % 100 == 99 {
            batch.commit()?;
            batch = history.batch();
        }
        took += began.elapsed();
    }
    batch.commit().map(|()| took)
}

/// Prints the median and the slowest of reads at scattered times.
fn read(history: &History, what: &str, depth: usize, changes: u64) -> Result<(), Error> {
    let (mut times, mut objects) = (Vec::new(), 0);
    for round in 0..100 {
        let (id, began) = (id(scattered(round) % PODS), Instant::now());
        let time = BEGINS + (changes / 10 + scattered(round + 7) % (changes * 9 / 10)) * 100;
        let parts = [id.resource.as_str(), &id.namespace, &id.name];
        history.visit_at(&parts[..depth], None, time, &mut |_| {
            objects += 1;
            true
        })?;
        times.push(began.elapsed());
    }
    times.sort_unstable();
    println!(
        "{what}: median {:.1?}, slowest {:.1?}, {objects} objects in 100 reads",
        times[50], times[99]
    );
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let (pod, changes) = arguments.next().zip(arguments.next()).ok_or("usage: POD.json CHANGES")?;
    let (pod, changes) = (std::fs::read_to_string(pod)?, changes.parse::<u64>()?.max(PODS));
    let directory = tempfile::tempdir()?;
    let settings = Settings { retention: 1 << 40, budget: 1 << 40 };
    let history = History::open(directory.path(), settings, Box::new(Plain))?;
    let took = fill(&history, &pod, changes)?;
    let files = std::fs::read_dir(directory.path().join("db"))?.flatten();
    let bytes: u64 = files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum();
    let each = took.as_nanos() as u64 / changes;
    println!(
        "a change of a pod of {} bytes: {} bytes on disk, {each} ns",
        pod.len(),
        bytes / changes
    );
    read(&history, "one pod", 3, changes)?;
    Ok(read(&history, "a namespace", 2, changes)?)
}
