//! Damaged files: a member of a larger cluster repairs itself, and a single member keeps its files.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use etcd_client::GetOptions;
use kijabi_common::{clock, tasks};
use kijabi_harness::embedded::Cluster;
use kijabi_harness::embedded::reconfig::add_and_start;
use kijabi_harness::files::{contents, copy_directory};
use kijabi_harness::poll::{TIMEOUT, eventually};
use kijabi_harness::ports::free_url;
use kijabi_harness::web::{self, metric};
use kijabi_server::{Config, Member};
use tokio::time::timeout;

use crate::damage::random_bytes;
use crate::rejoin::{assert_is_voter, assert_rejects_writes, put_many, short_log};

pub(crate) const KEYS: usize = 120;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Damage {
    Missing,
    Empty,
    Truncated,
    Zeroed,
    Flipped,
}

impl Damage {
    /// Damages the middle of the written data; the rest of a WAL segment is preallocated.
    pub(crate) fn apply(self, path: &Path) {
        let bytes = fs::read(path).unwrap();
        let middle = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 2;
        let file = fs::File::options().write(true).open(path).unwrap();
        let done = match self {
            Self::Missing => fs::remove_file(path),
            Self::Empty => file.set_len(0),
            Self::Truncated => file.set_len(middle as u64),
            Self::Zeroed => file.write_all_at(&vec![0; bytes.len() - middle], middle as u64),
            // Eight bytes, since the WAL has padding that nothing reads.
            Self::Flipped => {
                let flipped: Vec<u8> = bytes[middle..].iter().take(8).map(|it| it ^ 1).collect();
                file.write_all_at(&flipped, middle as u64)
            }
        };
        done.unwrap();
    }
}

pub(crate) fn small(config: &mut Config) {
    short_log(config);
    config.wal_file_bytes = 1 << 20;
}

/// The largest file in use that has `part` in its path.
pub(crate) fn file(config: &Config, part: &str) -> PathBuf {
    let dir = config.data_dir.join("member");
    let all = contents(&dir).into_iter().map(|(path, bytes)| (dir.join(path), bytes));
    let has = |path: &Path, part| path.to_str().unwrap().contains(part);
    let matching = all.filter(|(path, _)| has(path, part) && !has(path, "checkpoint"));
    matching.max_by_key(|(_, bytes)| bytes.len()).expect(part).0
}

pub(crate) async fn keys(cluster: &Cluster, member: usize) -> Option<usize> {
    let all = cluster.client(member).await.get("k", Some(GetOptions::new().with_prefix())).await;
    Some(all.ok()?.kvs().len())
}

/// Writes values that startup does not read, and flushes them to an SST file.
pub(crate) async fn put_large(cluster: &mut Cluster, member: usize) {
    let mut client = cluster.client(member).await;
    for number in 0..KEYS {
        client.put(format!("k{number}"), random_bytes(6_000), None).await.unwrap();
    }
    cluster.stop(member).await;
}

/// Writes for longer than a damaged member needs to decide on a repair.
pub(crate) async fn assert_keeps_writing(cluster: &Cluster, member: usize) {
    let (mut ticks, timeout) =
        (clock::every(Duration::from_millis(200)), cluster.configs[member].election_timeout);
    let until = clock::now() + 3 * timeout;
    while clock::now() < until {
        ticks.tick().await;
        eventually("a write", || async {
            assert!(cluster.member(member).vitals().is_some(), "it has left");
            cluster.client(member).await.put("w", "v", None).await.is_ok()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_repairs_itself_whichever_file_is_damaged() {
    use Damage::{Empty, Flipped, Missing, Truncated, Zeroed};
    let mut cluster = Cluster::start_with(3, small).await;
    put_many(&cluster, 0, KEYS).await;
    let parts = [".wal", ".sst", "MANIFEST", "snap/CURRENT", "identity", "peers", "synced"];
    for part in parts {
        for damage in [Missing, Empty, Truncated, Zeroed, Flipped] {
            println!("{part}: {damage:?}");
            put_many(&cluster, 0, 10).await;
            cluster.stop(0).await;
            damage.apply(&file(&cluster.configs[0], part));
            cluster.restart(0).await;
            eventually("it has all keys", || async { keys(&cluster, 0).await == Some(KEYS) }).await;
        }
    }
    assert_eq!(metric(cluster.member(0), "kijabi_store_damaged_copies").await, 2);
    cluster.shutdown().await;
}

/// Member 0 loses its log, 1 lags, and 2, which alone has the last writes, is down.
async fn no_write_is_lost_with_a_lagging_member(lose: impl Fn(&mut Config)) {
    let mut cluster = Cluster::start_with(3, |config| config.wal_file_bytes = 1 << 20).await;
    cluster.stop(1).await;
    lose_data_with_a_lagging_member(cluster, lose).await;
}

fn wipe(config: &mut Config) {
    fs::remove_dir_all(&config.data_dir).unwrap();
    config.initial_cluster_existing = true;
}

async fn lose_data_with_a_lagging_member(mut cluster: Cluster, lose: impl Fn(&mut Config)) {
    put_many(&cluster, 2, KEYS).await;
    cluster.stop(0).await;
    cluster.stop(2).await;
    lose(&mut cluster.configs[0]);
    let start =
        |member: usize| tasks::spawn("test", Member::start(cluster.configs[member].clone()));
    let mut lagging = start(1);
    let peer = &cluster.configs[1].listen_peer_urls[0]["http://".len()..];
    eventually("it listens", || async { tokio::net::TcpStream::connect(peer).await.is_ok() }).await;
    let damaged = start(0);
    assert!(timeout(Duration::from_secs(7), &mut lagging).await.is_err(), "two elected a leader");
    assert!(!cluster.configs[0].data_dir.join("member.damaged.1").exists());
    for (member, starting) in [damaged, lagging, start(2)].into_iter().enumerate() {
        cluster.members[member] = Some(timeout(TIMEOUT, starting).await.unwrap().unwrap().unwrap());
        assert_eq!(keys(&cluster, member).await, Some(KEYS));
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_lost_its_log_does_not_vote() {
    let lose = |damage: Damage| move |config: &mut Config| damage.apply(&file(config, ".wal"));
    tokio::join!(
        no_write_is_lost_with_a_lagging_member(lose(Damage::Empty)),
        no_write_is_lost_with_a_lagging_member(lose(Damage::Zeroed)),
        no_write_is_lost_with_a_lagging_member(wipe),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_member_is_not_treated_as_new_on_a_lagging_peers_word() {
    let mut cluster = Cluster::prepare(3, |config| config.wal_file_bytes = 1 << 20);
    let [first, second] = [1, 2].map(|it| Member::start(cluster.configs[it].clone()));
    let (first, second) = tokio::try_join!(first, second).unwrap();
    cluster.members = vec![None, Some(first), Some(second)];
    cluster.stop(1).await;
    cluster.restart(0).await;
    lose_data_with_a_lagging_member(cluster, wipe).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_waiting_for_repair_reports_it_and_changes_no_file() {
    let mut cluster = Cluster::start_with(3, small).await;
    cluster.stop(1).await;
    cluster.stop(0).await;
    let url = free_url();
    let config = Config { listen_client_urls: vec![url.clone()], ..cluster.configs[0].clone() };
    Damage::Truncated.apply(&file(&config, ".wal"));
    let before = contents(&config.data_dir);
    let start = Member::start(config.clone());
    let starting = tasks::spawn("test", async { start.await.unwrap() });
    for (path, expected) in [("health", "ALARM CORRUPT"), ("metrics", "kijabi_store_damaged 1")] {
        eventually(expected, || async {
            let mut curl = tokio::process::Command::new("curl");
            let output =
                curl.args(["-s", "-m5", "--noproxy", "*", &format!("{url}/{path}")]).output();
            String::from_utf8_lossy(&output.await.unwrap().stdout).contains(expected)
        })
        .await;
    }
    assert_rejects_writes(&cluster, 2).await;
    assert!(contents(&config.data_dir) == before, "its files have changed");
    cluster.restart(1).await;
    cluster.members[0] = Some(timeout(TIMEOUT, starting).await.unwrap().unwrap());
    cluster.shutdown().await;
}

/// The repair waits while the quorum needs the member. Afterwards it can lead and send a snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn read_of_a_damaged_table_triggers_a_repair() {
    let mut cluster = Cluster::start_with(3, small).await;
    put_large(&mut cluster, 0).await;
    Damage::Flipped.apply(&file(&cluster.configs[0], ".sst"));
    cluster.restart(0).await;
    cluster.stop(2).await;
    eventually("the damage is confirmed", || async {
        keys(&cluster, 0).await.is_none() && cluster.member(0).troubles().is_damaged
    })
    .await;
    assert_keeps_writing(&cluster, 0).await;
    assert!(!cluster.configs[0].data_dir.join("member.damaged.1").exists());
    cluster.restart(2).await;
    eventually("it has all keys", || async { keys(&cluster, 0).await == Some(KEYS) }).await;
    assert_eq!(metric(cluster.member(0), "kijabi_store_damaged_copies").await, 1);
    assert_is_voter(&cluster, 0).await;
    add_and_start(&mut cluster, 0, false).await;
    assert_eq!(keys(&cluster, 3).await, Some(KEYS));
    cluster.shutdown().await;
}

/// The initial member's log starts with a membership in which it is the only voter.
#[tokio::test(flavor = "multi_thread")]
async fn initial_member_with_a_separate_wal_is_repaired_from_the_first_entry() {
    let mut cluster = Cluster::start_with(1, |config| {
        config.strict_reconfig_check = false;
        config.wal_dir = Some(config.data_dir.with_extension("log"));
    })
    .await;
    put_many(&cluster, 0, 600).await;
    add_and_start(&mut cluster, 0, false).await;
    cluster.stop(0).await;
    let log = cluster.configs[0].wal_dir.clone().unwrap();
    fs::write(log.join("0000000000000001.wal"), "").unwrap();
    cluster.restart(0).await;
    assert_eq!(keys(&cluster, 0).await, Some(600));
    assert!(log.join("member.damaged.1/0000000000000001.wal").exists());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scrub_finds_and_reports_damage_in_unread_data() {
    let mut cluster = Cluster::start(1).await;
    put_large(&mut cluster, 0).await;
    let table = file(&cluster.configs[0], ".sst");
    cluster.configs[0].corrupt_check_interval = Duration::from_secs(1);
    cluster.restart(0).await;
    let member = cluster.member(0);
    eventually("a scrub", || async { metric(member, "kijabi_store_scrubs_total").await > 0 }).await;
    Damage::Flipped.apply(&table);
    eventually("it is found", || async { metric(member, "kijabi_store_damaged").await == 1 }).await;
    assert_eq!(web::get(member, "/health").await.0, 503);
    assert_eq!(cluster.client(0).await.get("k0", None).await.unwrap().count(), 1);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_manifest_length_deletes_no_file_of_a_single_member() {
    let mut cluster = Cluster::start_with(1, small).await;
    put_many(&cluster, 0, KEYS).await;
    let (config, intact) = (cluster.configs[0].clone(), cluster.dir.path().join("whole"));
    let manifest = file(&config, "MANIFEST");
    cluster.stop(0).await;
    copy_directory(&config.data_dir, &intact);
    let (bytes, mut at, mut failed_starts) = (fs::read(&manifest).unwrap(), 0, 0);
    // A record has a checksum of 4 bytes, a length of 2, and a type.
    while at < bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at + 5] ^= 0x40;
        fs::write(&manifest, damaged).unwrap();
        let before = contents(&config.data_dir);
        match Member::start(config.clone()).await {
            Ok(member) => {
                cluster.members[0] = Some(member);
                assert_eq!(keys(&cluster, 0).await, Some(KEYS));
                cluster.stop(0).await;
            }
            Err(error) => {
                assert!(error.to_string().contains(manifest.to_str().unwrap()), "{error}");
                assert!(contents(&config.data_dir) == before, "files have changed: {error}");
                failed_starts += 1;
            }
        }
        fs::remove_dir_all(&config.data_dir).unwrap();
        copy_directory(&intact, &config.data_dir);
        at += 7 + usize::from(u16::from_le_bytes([bytes[at + 4], bytes[at + 5]]));
    }
    assert!(failed_starts > 0);
}
