//! The audit log backend: one JSON event per line, with rotation. Writes block, as in Kubernetes'
//! `blocking` mode.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use kijabi_log_file::{LogFile, Rotation};
use parking_lot::Mutex;

use super::AuditConfig;

// Differs from Kubernetes: no batches, no webhook, and old files are not compressed.
#[derive(Debug)]
pub(super) struct Log(Mutex<Target>);

#[derive(Debug)]
enum Target {
    Output,
    File(LogFile),
}

impl Log {
    pub(super) fn open(config: &AuditConfig, path: &Path) -> io::Result<Self> {
        if path == Path::new("-") {
            return Ok(Self(Mutex::new(Target::Output)));
        }
        let rotation = Rotation {
            max_megabytes: config.log_max_megabytes.into(),
            max_days: config.log_max_age_days.into(),
            max_backups: config.log_max_backups as usize,
            ..Rotation::default()
        };
        Ok(Self(Mutex::new(Target::File(LogFile::open(path, rotation)?))))
    }

    /// A file without a name, for a part of an event that is too long for memory.
    pub(super) fn spool(&self) -> io::Result<File> {
        let folder = match &*self.0.lock() {
            Target::Output => std::env::temp_dir(),
            Target::File(log) => log.path().with_file_name("."),
        };
        tempfile::tempfile_in(folder)
    }

    /// Lets `line` write an event of `bytes`.
    pub(super) fn write(&self, line: impl FnOnce(&mut dyn Write) -> io::Result<()>, bytes: u64) {
        let written = match &mut *self.0.lock() {
            Target::Output => line(&mut io::stdout().lock()),
            Target::File(log) => log.reserve(bytes).and_then(|file| line(file)),
        };
        if let Err(error) = written {
            tracing::error!(%error, "cannot write an audit event");
        }
    }
}
