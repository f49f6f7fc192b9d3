//! A disk that is small, or that another program fills: nothing that was acknowledged is lost.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use etcd_client::Client;
use kijabi_tests::poll;
use kijabi_tests::process::{Program, kijabi, succeed};

const LIMIT: Duration = Duration::from_secs(60);

/// A file system of a given size, unmounted when dropped.
struct Tmpfs(PathBuf);

impl Tmpfs {
    fn mount(at: &Path, size: &str) -> Self {
        std::fs::create_dir(at).expect("make a folder");
        let options = format!("size={size},mode=700");
        succeed(Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(at));
        Self(at.to_owned())
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // Nothing else to do about it here; the folder's removal will tell.
        let _ = Command::new("umount").arg(&self.0).status();
    }
}

fn start(folder: &Path, name: &str) -> Program {
    let mut command = Command::new(kijabi());
    command
        .args(["store", "--listen-client-urls=http://127.0.0.1:0"])
        .arg("--advertise-client-urls=http://127.0.0.1:0")
        .args(["--listen-peer-urls=http://127.0.0.1:0", "--data-dir"])
        .arg(folder.join("data"))
        .arg("--wal-dir")
        .arg(folder.join("disk/wal"));
    Program::start(&mut command, &folder.join(name))
}

fn endpoint(program: &Program) -> String {
    poll::eventually("the member serves", LIMIT, || {
        let output = program.output();
        match output.split_once("strongly discouraged!\",\"address\":\"") {
            Some((_, rest)) if output.contains("ready to serve client requests") => {
                Ok(format!("http://{}", rest.split('"').next().unwrap_or_default()))
            }
            _ => Err(output),
        }
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_small_disk_for_the_log_takes_every_write() {
    let folder = tempfile::tempdir().expect("make a folder");
    // Room for one file of the log, not for two.
    let _disk = Tmpfs::mount(&folder.path().join("disk"), "120m");
    let program = start(folder.path(), "first");
    let mut client = Client::connect([endpoint(&program)], None).await.expect("connect");
    let value = "x".repeat(1_000_000);
    let mut acknowledged = Vec::new();
    for number in 0..200 {
        let key = format!("k{number:03}");
        let response = client.put(key.clone(), value.clone(), None).await.expect("write");
        acknowledged.push((key, response.header().expect("a header").revision()));
    }
    drop(program);

    restart_and_check(folder.path(), &acknowledged).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_member_that_another_program_leaves_no_byte_stops_and_starts_again() {
    let folder = tempfile::tempdir().expect("make a folder");
    let _disk = Tmpfs::mount(&folder.path().join("disk"), "120m");
    let mut program = start(folder.path(), "first");
    let mut client = Client::connect([endpoint(&program)], None).await.expect("connect");
    let response = client.put("k", "v", None).await.expect("write");
    let acknowledged = [("k".to_owned(), response.header().expect("a header").revision())];
    let ballast = folder.path().join("disk/ballast");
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
    restart_and_check(folder.path(), &acknowledged).await;
}

async fn restart_and_check(folder: &Path, acknowledged: &[(String, i64)]) {
    let program = start(folder, "second");
    let mut client = Client::connect([endpoint(&program)], None).await.expect("connect");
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
