//! A log file with the rotation of lumberjack, which etcd and kube-apiserver use.
//!
//! A full `name.log` becomes `name-2006-01-02T15-04-05.000.log`. That time orders and ages old files.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use kijabi_common::clock;

const MEGABYTES: u64 = 100;
const SECONDS_A_DAY: u64 = 24 * 3_600;
const TIME: &str = "%Y-%m-%dT%H-%M-%S.%3f";

/// How a log file is rotated, in the form of etcd's `--log-rotation-config-json`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(default)]
pub struct Rotation {
    /// Megabytes after which a new file begins; 0 = 100.
    #[serde(rename = "maxsize")]
    pub max_megabytes: u64,
    /// Days after which an old file is deleted; 0 = never.
    #[serde(rename = "maxage")]
    pub max_days: u64,
    /// Old files kept; 0 = all.
    #[serde(rename = "maxbackups")]
    pub max_backups: usize,
    /// Whether the names of old files have local time.
    #[serde(rename = "localtime")]
    pub local_time: bool,
    /// Whether old files are compressed.
    pub compress: bool,
}

/// The current file of a log. Each write is one entry, which is never split between files.
#[derive(Debug)]
pub struct LogFile {
    path: PathBuf,
    rotation: Rotation,
    file: File,
    bytes: u64,
    /// The thread that compresses and prunes after the last rotation.
    cleaner: Option<JoinHandle<()>>,
}

impl LogFile {
    /// Only its owner can read a new log. The files that follow an existing one get its mode.
    pub fn open(path: &Path, rotation: Rotation) -> io::Result<Self> {
        let file = append_to(path, 0o600)?;
        let bytes = file.metadata()?.len();
        Ok(Self { path: path.to_owned(), rotation, file, bytes, cleaner: None })
    }

    /// The path of the current file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The file to which the caller must write its next entry, which has this size.
    pub fn reserve(&mut self, bytes: u64) -> io::Result<&mut File> {
        let megabytes = Some(self.rotation.max_megabytes).filter(|it| *it > 0).unwrap_or(MEGABYTES);
        if self.bytes > 0 && self.bytes + bytes > megabytes.saturating_mul(1 << 20) {
            self.rotate()?;
        }
        self.bytes += bytes;
        Ok(&mut self.file)
    }

    fn rotate(&mut self) -> io::Result<()> {
        let rotation = self.rotation;
        let zone = if rotation.local_time { TimeZone::system() } else { TimeZone::UTC };
        let now = jiff::Timestamp::from_millisecond(clock::wall_ms() as i64).unwrap_or_default();
        let now = zone.to_datetime(now);
        let (prefix, suffix) = affixes(&self.path);
        let backup = self.path.with_file_name(format!("{prefix}{}{suffix}", now.strftime(TIME)));
        match fs::rename(&self.path, &backup) {
            // Another tool has rotated it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            outcome => outcome?,
        }
        self.file = append_to(&self.path, self.file.metadata()?.mode())?;
        self.bytes = 0;
        let path = self.path.clone();
        let previous = self.cleaner.take();
        let clean = move || {
            // A file that is being compressed would count twice.
            let _ = previous.map(JoinHandle::join);
            let compressed = if rotation.compress { compress(&backup) } else { Ok(()) };
            if let Err(error) = prune(&path, rotation, now).and(compressed) {
                tracing::warn!(%error, log = %path.display(), "cannot clean up old log files");
            }
        };
        // The writer must not wait for compression, and cannot log an error while it holds the log.
        self.cleaner = std::thread::Builder::new().name("log-rotation".into()).spawn(clean).ok();
        Ok(())
    }
}

impl Write for LogFile {
    fn write(&mut self, entry: &[u8]) -> io::Result<usize> {
        self.reserve(entry.len() as u64)?.write_all(entry)?;
        Ok(entry.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn append_to(path: &Path, mode: u32) -> io::Result<File> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    File::options().create(true).append(true).mode(mode & 0o777).open(path)
}

/// What surrounds the time in the names of old files, such as `audit-` and `.log`.
fn affixes(path: &Path) -> (String, String) {
    let prefix = format!("{}-", path.file_stem().unwrap_or_default().display());
    (prefix, path.extension().map(|it| format!(".{}", it.display())).unwrap_or_default())
}

fn compress(path: &Path) -> io::Result<()> {
    let mut plain = File::open(path)?;
    let packed = append_to(&path.with_added_extension("gz"), plain.metadata()?.mode())?;
    let mut encoder = GzEncoder::new(packed, Compression::default());
    io::copy(&mut plain, &mut encoder)?;
    encoder.finish()?.sync_all()?;
    fs::remove_file(path)
}

/// Removes old files that are too many or too old. One that cannot be removed does not keep the others.
fn prune(path: &Path, rotation: Rotation, now: DateTime) -> io::Result<()> {
    let (prefix, suffix) = affixes(path);
    let old = fs::read_dir(path.with_file_name("."))?.flatten().filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        let time = name.trim_end_matches(".gz").strip_prefix(&prefix)?.strip_suffix(&suffix)?;
        Some((DateTime::strptime(TIME, time).ok()?, entry.path()))
    });
    let mut old: Vec<_> = old.collect();
    old.sort();
    let seconds_max = rotation.max_days.saturating_mul(SECONDS_A_DAY);
    let mut outcome = Ok(());
    for (newer, (time, path)) in old.iter().rev().enumerate() {
        let seconds = now.duration_since(*time).as_secs().max(0) as u64;
        let is_too_many = rotation.max_backups > 0 && newer >= rotation.max_backups;
        if is_too_many || (seconds_max > 0 && seconds > seconds_max) {
            outcome = outcome.and(fs::remove_file(path));
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_file_is_put_aside_and_old_ones_go() {
        let usual = Rotation { max_megabytes: 1, ..Rotation::default() };
        let old = ["a-2001-01-01T00-00-00.000.log.gz", "a-2002-01-02T03-04-05.678.log"];
        let entry = vec![b'x'; 700 << 10];
        for (rotation, kept, ending) in [
            (usual, &old[..], ".log"),
            (Rotation { max_backups: 2, ..usual }, &old[1..], ".log"),
            (Rotation { max_days: 30, compress: true, ..usual }, &old[2..], ".log.gz"),
        ] {
            let root = tempfile::tempdir().unwrap();
            let folder = root.path().join("logs");
            let mut log = LogFile::open(&folder.join("a.log"), rotation).unwrap();
            for name in old.iter().chain(&["a-other.log"]) {
                fs::write(folder.join(name), "").unwrap();
            }
            log.write_all(&entry).unwrap();
            log.write_all(&entry).unwrap();
            log.cleaner.take().unwrap().join().unwrap();
            assert_eq!(log.path().metadata().unwrap().len(), entry.len() as u64);
            let names = folder.read_dir().unwrap().map(|it| it.unwrap().file_name());
            let mut names: Vec<_> = names.map(|it| it.into_string().unwrap()).collect();
            names.sort();
            let backup = names.remove(kept.len());
            assert_eq!(names, [kept, &["a-other.log", "a.log"]].concat());
            let time = backup.strip_suffix(ending).unwrap();
            assert_eq!(time.replace(char::is_numeric, "0"), "a-0000-00-00T00-00-00.000");
            for name in [backup.as_str(), "a.log"] {
                assert_eq!(folder.join(name).metadata().unwrap().mode() & 0o777, 0o600);
            }
        }
    }
}
