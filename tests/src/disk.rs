//! Mounts a loop device over a directory, so that tests can fill or throttle it. Throttling applies
//! to a process, and does not survive its restart.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process;

/// The size of the sparse image.
const SIZE: &str = "1G";
/// What each cgroup may do to a disk.
const THROTTLES: &str = "/sys/fs/cgroup/blkio";

/// A disk that has taken a folder's place. Dropping it takes it away, with all that is on it.
#[derive(Debug)]
pub struct Disk {
    folder: PathBuf,
    cgroup: PathBuf,
}

impl Disk {
    /// Moves what is in `folder` to a disk of its own. Nobody may use the folder meanwhile.
    ///
    /// # Panics
    /// If this machine has no loop devices.
    pub fn replace(folder: &Path) -> Self {
        let (before, image) = (folder.with_extension("before"), folder.with_extension("image"));
        std::fs::rename(folder, &before).expect("the folder");
        std::fs::create_dir(folder).expect("a folder");
        process::succeed(Command::new("truncate").args(["-s", SIZE]).arg(&image));
        process::succeed(Command::new("mkfs.ext4").args(["-q", "-m", "0"]).arg(&image));
        process::succeed(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(folder));
        process::succeed(Command::new("cp").arg("-a").arg(before.join(".")).arg(folder));
        std::fs::remove_dir_all(before).expect("the copy is there");
        let name = format!("slow-{}", std::process::id());
        Self { folder: folder.to_owned(), cgroup: Path::new(THROTTLES).join(name) }
    }

    /// Takes all the room that is left.
    ///
    /// # Panics
    /// If it does not get full.
    pub fn fill(&self) {
        let to = format!("of={}", self.filler().display());
        let output = process::run(Command::new("dd").args(["if=/dev/zero", &to, "bs=64k"]));
        assert!(!output.status.success(), "the disk took everything");
    }

    /// Gives the room back.
    ///
    /// # Panics
    /// If it was not filled.
    pub fn make_room(&self) {
        std::fs::remove_file(self.filler()).expect("the file that filled it");
    }

    /// Limits a process's write IOPS.
    ///
    /// # Panics
    ///
    /// If this machine has no cgroup v1 `blkio` controller.
    pub fn slow_down(&self, pid: &str, writes_a_second: u32) {
        std::fs::create_dir_all(&self.cgroup).expect("cgroup version 1 with its blkio controller");
        let mut device = Command::new("findmnt");
        device.args(["-n", "-o", "MAJ:MIN"]).arg(&self.folder);
        let device = process::succeed(&mut device);
        self.tell(
            "blkio.throttle.write_iops_device",
            &format!("{} {writes_a_second}", device.trim()),
        );
        self.tell("cgroup.procs", pid);
    }

    /// The process is as quick as before.
    ///
    /// # Panics
    /// If it is gone.
    pub fn speed_up(&self, pid: &str) {
        std::fs::write(Path::new(THROTTLES).join("cgroup.procs"), pid).expect("the process");
    }

    fn tell(&self, file: &str, text: &str) {
        std::fs::write(self.cgroup.join(file), text).expect("the kernel takes it");
    }

    fn filler(&self) -> PathBuf {
        self.folder.join("filler")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Somebody may still use it; it goes with the last one who does.
        let _ = Command::new("umount").arg("--lazy").arg(&self.folder).output();
        let _ = std::fs::remove_dir(&self.cgroup);
    }
}
