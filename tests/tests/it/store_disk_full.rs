//! A disk that is small, or that another program fills: nothing that was acknowledged is lost.

use std::time::Duration;

use kijabi_harness::clients::put;
use kijabi_harness::files::Disk;
use kijabi_harness::member::{Kind, Member};

const LIMIT: Duration = Duration::from_secs(60);

/// A member with its log on `disk`.
fn start(disk: &Disk) -> Member {
    Member::start_with(Kind::Ours, &[&format!("--wal-dir={}", disk.path().join("wal").display())])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_small_disk_for_the_log_takes_every_write() {
    // Room for one file of the log, not for two.
    let disk = Disk::new(120);
    let mut member = start(&disk);
    let mut client = member.client().await;
    let value = "x".repeat(1_000_000);
    let mut acknowledged = Vec::new();
    for number in 0..200 {
        let key = format!("k{number:03}");
        let revision = put(&mut client, &key, &value).await;
        acknowledged.push((key, revision));
    }
    restart_and_check(&mut member, &acknowledged).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_member_that_another_program_leaves_no_byte_stops_and_starts_again() {
    let disk = Disk::new(120);
    let mut member = start(&disk);
    let mut client = member.client().await;
    let acknowledged = [("k".to_owned(), put(&mut client, "k", "v").await)];
    let program = member.program();
    let ballast = disk.path().join("ballast");
    let mut other = std::fs::File::create(&ballast).expect("create a file");
    // A small deletion never waits for room, although it needs some in the log.
    let absent = "x".repeat(16_000);
    for _ in 0..10_000 {
        // Each time, because the member frees what it can.
        std::io::copy(&mut std::io::repeat(0), &mut other).expect_err("fill the disk");
        let _ = client.delete(absent.clone(), None).await;
        if program.output().contains("No space left on device") {
            break;
        }
    }
    drop(other);
    assert_eq!(program.wait(LIMIT), Some(1), "{}", program.output());
    assert!(program.output().contains("No space left on device"), "{}", program.output());

    std::fs::remove_file(ballast).expect("free the disk");
    restart_and_check(&mut member, &acknowledged).await;
}

async fn restart_and_check(member: &mut Member, acknowledged: &[(String, i64)]) {
    member.restart();
    let mut client = member.client().await;
    for (key, revision) in acknowledged {
        let found = client.get(key.clone(), None).await.expect("read");
        assert_eq!(found.kvs().len(), 1, "{key} is gone");
        assert_eq!(found.kvs()[0].mod_revision(), *revision, "{key}");
    }
    // An alarm from before the stop is disarmed within seconds.
    let started = kijabi_common::clock::now();
    while let Err(error) = client.put("after", "v", None).await {
        assert!(
            error.to_string().contains("space exceeded") && started.elapsed() < LIMIT,
            "{error}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
