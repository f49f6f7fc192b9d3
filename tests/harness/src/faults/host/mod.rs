//! A machine for each member: a name server, a disk and a clock of its own. This needs root.
//!
//! The disk and the clock are C programs, compiled for each cluster: the workspace forbids `unsafe`.

pub(super) mod names;

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use kijabi_faults::oracle::Member;
use kijabi_faults::schedule::Disk;

use crate::process::succeed;

/// Offsets in the `Control` of `control.h`, and its size.
const HUNG_CALLS: u64 = 12;
const CLOCK_LOADED: u64 = 16;
const CONTROL_BYTES: u64 = 20;

/// Runs the arguments with the resolver's files of the directory `$0`.
const WITH_RESOLVER: &str = r#"mount -n --bind "$0/resolv.conf" /etc/resolv.conf &&
    mount -n --bind "$0/nsswitch.conf" /etc/nsswitch.conf && exec "$@""#;

/// Compiles the disk and the clock into `directory`.
pub(super) fn compile(directory: &Path) {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/faults/host");
    let cc = |source: &str, flags: &[&str]| {
        let mut cc = Command::new("cc");
        succeed(cc.current_dir(directory).arg("-std=gnu2x").arg(sources.join(source)).args(flags));
    };
    cc("disk.c", &["-o", "disk"]);
    cc("clock.c", &["-o", "clock.so", "-shared", "-fPIC"]);
}

/// One member's machine.
#[derive(Debug)]
pub(super) struct Host {
    directory: PathBuf,
    control: File,
}

impl Host {
    /// A machine below the directory that was given to [`compile`].
    pub(super) fn new(parent: &Path, member: usize, name_server: Ipv4Addr) -> Self {
        let directory = parent.join(format!("host-{member}"));
        fs::create_dir(&directory).expect("make a directory");
        let resolver = format!("nameserver {name_server}\nsearch .\noptions timeout:10\n");
        fs::write(directory.join("resolv.conf"), resolver).expect("write resolv.conf");
        fs::write(directory.join("nsswitch.conf"), "hosts: files dns\n").expect("write a file");
        let control = File::create_new(directory.join("control")).expect("make the control file");
        control.set_len(CONTROL_BYTES).expect("size the control file");
        Self { directory, control }
    }

    /// A command that runs `program` on this machine. Each wrapper execs, so the pid is the program's.
    pub(super) fn command(&self, program: &Path) -> Command {
        let clock = self.directory.with_file_name("clock.so");
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "--propagation=slave", "sh", "-c", WITH_RESOLVER])
            .arg(&self.directory)
            .arg(self.directory.with_file_name("disk"))
            .args(["env", &format!("LD_PRELOAD={}", clock.display())])
            .arg(program)
            .env("FAULT_CONTROL", self.directory.join("control"))
            .env("NO_PROXY", "*");
        command
    }

    /// Sets the disk and the clock.
    pub(super) fn set(&self, member: &Member) {
        let (disk, sync_ms) = match member.disk {
            Disk::Sound => (0, 0),
            Disk::Slow(ms) => (0, ms as i32),
            Disk::Hung => (1, 0),
            Disk::HungInSnapshot => (2, 0),
            Disk::Full => (3, 0),
        };
        let words = [disk, sync_ms, member.clock_percent].map(i32::to_ne_bytes);
        self.control.write_all_at(words.as_flattened(), 0).expect("write the control file");
    }

    /// Whether the member waits for a disk that hangs.
    pub(super) fn is_hung(&self) -> bool {
        self.is_set(HUNG_CALLS)
    }

    /// Whether the member has loaded the clock; a static program does not.
    pub(super) fn has_clock(&self) -> bool {
        self.is_set(CLOCK_LOADED)
    }

    fn is_set(&self, offset: u64) -> bool {
        let mut word = [0; 4];
        self.control.read_exact_at(&mut word, offset).expect("read the control file");
        word != [0; 4]
    }
}
