//! A disk that has room for only one segment of the Raft log: the member purges it in time, and
//! loses nothing that it acknowledged.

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

    let program = start(folder.path(), "second");
    let mut client = Client::connect([endpoint(&program)], None).await.expect("connect");
    for (key, revision) in &acknowledged {
        let found = client.get(key.clone(), None).await.expect("read");
        assert_eq!(found.kvs().len(), 1, "{key} is gone");
        assert_eq!(found.kvs()[0].mod_revision(), *revision, "{key}");
    }
}
