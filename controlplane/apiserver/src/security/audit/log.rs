//! The audit log backend: one JSON event per line, with rotation. Writes block, as in Kubernetes'
//! `blocking` mode.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use kijabi_common::clock;
use parking_lot::Mutex;

use super::AuditConfig;

const MEGABYTES: u32 = 100;
const SECONDS_A_DAY: i64 = 24 * 3_600;
/// The timestamp format in the names of rotated files.
const TIME: &str = "%Y-%m-%dT%H-%M-%S";

// Differs from Kubernetes: no batches, no webhook, and old files are not compressed.
#[derive(Debug)]
pub(super) struct Log(Mutex<Target>);

#[derive(Debug)]
enum Target {
    Output,
    File(Rotated),
}

#[derive(Debug)]
struct Rotated {
    path: PathBuf,
    file: File,
    bytes: u64,
    bytes_max: u64,
    backups: usize,
    days: i64,
}

impl Log {
    pub(super) fn open(config: &AuditConfig, path: &Path) -> io::Result<Self> {
        if path == Path::new("-") {
            return Ok(Self(Mutex::new(Target::Output)));
        }
        if let Some(folder) = path.parent() {
            std::fs::create_dir_all(folder)?;
        }
        let file = open(path)?;
        let megabytes =
            if config.log_max_megabytes == 0 { MEGABYTES } else { config.log_max_megabytes };
        let rotated = Rotated {
            path: path.to_owned(),
            bytes: file.metadata()?.len(),
            file,
            bytes_max: u64::from(megabytes) << 20,
            backups: config.log_max_backups as usize,
            days: config.log_max_age_days.into(),
        };
        Ok(Self(Mutex::new(Target::File(rotated))))
    }

    /// A file without a name, for a part of an event that is too long for memory.
    pub(super) fn spool(&self) -> io::Result<File> {
        let folder = match &*self.0.lock() {
            Target::Output => std::env::temp_dir(),
            Target::File(rotated) => rotated.path.with_file_name("."),
        };
        tempfile::tempfile_in(folder)
    }

    /// Lets `line` write an event of `bytes`.
    pub(super) fn write(&self, line: impl FnOnce(&mut dyn Write) -> io::Result<()>, bytes: u64) {
        let written = match &mut *self.0.lock() {
            Target::Output => line(&mut io::stdout().lock()),
            Target::File(rotated) => rotated.write(line, bytes),
        };
        if let Err(error) = written {
            tracing::error!(%error, "cannot write an audit event");
        }
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)
}

impl Rotated {
    fn write(
        &mut self,
        line: impl FnOnce(&mut dyn Write) -> io::Result<()>,
        bytes: u64,
    ) -> io::Result<()> {
        if self.bytes > 0 && self.bytes + bytes > self.bytes_max {
            self.rotate()?;
        }
        line(&mut self.file)?;
        self.bytes += bytes;
        Ok(())
    }

    /// The prefix and suffix of rotated files, such as `audit-` and `.log`.
    fn affixes(&self) -> (String, String) {
        let part = |part: Option<&std::ffi::OsStr>| {
            part.map(|part| part.to_string_lossy().into_owned()).unwrap_or_default()
        };
        let end = part(self.path.extension());
        let end = if end.is_empty() { end } else { format!(".{end}") };
        (format!("{}-", part(self.path.file_stem())), end)
    }

    fn rotate(&mut self) -> io::Result<()> {
        let (start, end) = self.affixes();
        let now = clock::wall_ms();
        let at = jiff::Timestamp::from_millisecond(now as i64).unwrap_or_default();
        let name = format!("{start}{}.{:03}{end}", at.strftime(TIME), now % 1_000);
        match std::fs::rename(&self.path, self.path.with_file_name(name)) {
            // An external tool has rotated it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            outcome => outcome?,
        }
        self.file = open(&self.path)?;
        self.bytes = 0;
        self.prune(now as i64 / 1_000);
        Ok(())
    }

    /// Removes old files that are too many or too old.
    fn prune(&self, now: i64) {
        let (start, end) = self.affixes();
        let folder = self.path.parent().filter(|folder| !folder.as_os_str().is_empty());
        let Ok(files) = std::fs::read_dir(folder.unwrap_or(Path::new("."))) else { return };
        let mut old: Vec<(i64, String, PathBuf)> = files
            .filter_map(|file| {
                let path = file.ok()?.path();
                let name = path.file_name()?.to_string_lossy().into_owned();
                let time = name.strip_prefix(&start)?.strip_suffix(&end)?;
                let (seconds, _) = time.split_once('.')?;
                let time = jiff::civil::DateTime::strptime(TIME, seconds).ok()?;
                let at = time.to_zoned(jiff::tz::TimeZone::UTC).ok()?.timestamp().as_second();
                Some((at, name.clone(), path))
            })
            .collect();
        old.sort_by(|a, b| (b.0, &b.1).cmp(&(a.0, &a.1)));
        for (place, (at, _, path)) in old.iter().enumerate() {
            let is_too_many = self.backups > 0 && place >= self.backups;
            let is_too_old = self.days > 0 && now - at > self.days * SECONDS_A_DAY;
            if (is_too_many || is_too_old)
                && let Err(error) = std::fs::remove_file(path)
            {
                tracing::warn!(%error, path = %path.display(), "cannot remove an old audit log");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_files_are_put_aside_and_the_oldest_go() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("logs/audit.log");
        let config =
            AuditConfig { log_max_backups: 2, log_max_age_days: 30, ..AuditConfig::default() };
        let log = Log::open(&config, &path).unwrap();
        let Target::File(rotated) = &mut *log.0.lock() else { panic!("it is a file") };
        rotated.bytes_max = 10;
        let logs = path.parent().unwrap();
        for old in ["audit-2020-01-02T03-04-05.678.log", "audit-other.log", "x.log"] {
            std::fs::write(logs.join(old), "").unwrap();
        }
        rotated.write(|file| file.write_all(b"12345678\n"), 9).unwrap();
        rotated.write(|file| file.write_all(b"abcdefgh\n"), 9).unwrap();
        let mut names: Vec<_> = std::fs::read_dir(logs)
            .unwrap()
            .map(|one| one.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        assert_eq!(names.len(), 4, "{names:?}");
        assert_eq!(std::fs::read(&path).unwrap(), b"abcdefgh\n");
        assert!(!names.iter().any(|name| name.starts_with("audit-2020")), "{names:?}");
    }
}
