//! Log rotation with the backup names and retention of lumberjack, which etcd uses.
//!
//! Backups are ordered by name and aged by modification time; the timestamp in a name is never
//! parsed.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::tz::TimeZone;
use kijabi_common::clock;

use crate::config::Rotation;

const DAY_MS: u64 = 24 * 3600 * 1000;

/// The current log file.
pub(super) struct RotatingFile {
    path: PathBuf,
    settings: Rotation,
    file: File,
    length: u64,
}

impl RotatingFile {
    pub(super) fn open(path: &Path, settings: Rotation) -> io::Result<Self> {
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        let file = File::options().create(true).append(true).open(path)?;
        let length = file.metadata()?.len();
        Ok(Self { path: path.to_owned(), settings, file, length })
    }

    fn limit(&self) -> u64 {
        // In lumberjack, zero means 100.
        let megabytes =
            if self.settings.max_megabytes == 0 { 100 } else { self.settings.max_megabytes };
        megabytes.saturating_mul(1 << 20)
    }

    fn rotate(&mut self) -> io::Result<()> {
        let backup_path = self.backup_path(clock::wall_ms());
        fs::rename(&self.path, &backup_path)?;
        *self = Self::open(&self.path, self.settings)?;
        let (path, settings) = (self.path.clone(), self.settings);
        // On a thread, so that compression does not block logging.
        std::thread::Builder::new().name("log-rotation".into()).spawn(move || {
            if settings.compress {
                let _ = compress(&backup_path);
            }
            let _ = prune(&path, settings);
        })?;
        Ok(())
    }

    /// `name-2006-01-02T15-04-05.000.log` beside `name.log`.
    fn backup_path(&self, wall_ms: u64) -> PathBuf {
        let zone = if self.settings.local_time { TimeZone::system() } else { TimeZone::UTC };
        let at = jiff::Timestamp::from_millisecond(wall_ms as i64).unwrap_or_default();
        let at = at.to_zoned(zone).strftime("%Y-%m-%dT%H-%M-%S.%3f").to_string();
        let (stem, extension) = split_name(&self.path);
        self.path.with_file_name(format!("{stem}-{at}{extension}"))
    }
}

/// The name without its extension, and the extension with its dot.
fn split_name(path: &Path) -> (String, String) {
    let text =
        |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
    let extension = text(path.extension());
    let extension = if extension.is_empty() { extension } else { format!(".{extension}") };
    (text(path.file_stem()), extension)
}

fn compress(path: &Path) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(".gz");
    let mut encoder = GzEncoder::new(File::create(&name)?, Compression::default());
    io::copy(&mut File::open(path)?, &mut encoder)?;
    encoder.finish()?.sync_all()?;
    fs::remove_file(path)
}

/// Removes old files that are too many or too old.
fn prune(path: &Path, settings: Rotation) -> io::Result<()> {
    let (stem, extension) = split_name(path);
    let (stem, now) = (format!("{stem}-"), clock::wall_ms());
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let mut old = Vec::new();
    for entry in fs::read_dir(dir.unwrap_or(Path::new(".")))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let plain = name.strip_suffix(".gz").unwrap_or(&name);
        let is_ours =
            plain.strip_prefix(&stem).and_then(|rest| rest.strip_suffix(&extension)).is_some_and(
                |at| at.len() == "2006-01-02T15-04-05.000".len() && at.as_bytes()[10] == b'T',
            );
        if is_ours {
            let modified = entry.metadata()?.modified()?;
            let age = modified.duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
            old.push((name, entry.path(), now.saturating_sub(age.as_millis() as u64)));
        }
    }
    old.sort_by(|a, b| b.0.cmp(&a.0));
    for (at, (_, path, age_ms)) in old.iter().enumerate() {
        let too_many = settings.max_backups > 0 && at >= settings.max_backups;
        let too_old = settings.max_days > 0 && *age_ms > settings.max_days.saturating_mul(DAY_MS);
        if too_many || too_old {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

impl Write for RotatingFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.length > 0 && self.length + line.len() as u64 > self.limit() {
            self.rotate()?;
        }
        self.file.write_all(line)?;
        self.length += line.len() as u64;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_file_is_rotated_and_old_backups_are_pruned() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.log");
        let settings = Rotation { max_megabytes: 1, ..Rotation::default() };
        let mut log = RotatingFile::open(&path, settings).unwrap();
        let line = vec![b'x'; 700 << 10];
        log.write_all(&line).unwrap();
        log.write_all(&line).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), line.len() as u64);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
        let backup_path = log.backup_path(1_700_000_000_123);
        assert_eq!(backup_path.file_name().unwrap(), "etcd-2023-11-14T22-13-20.123.log");

        for (at, name) in ["2001-01-01T00-00-00.000", "2002-01-01T00-00-00.000"].iter().enumerate()
        {
            fs::write(dir.path().join(format!("etcd-{name}.log{}", [".gz", ""][at])), "x").unwrap();
        }
        fs::write(dir.path().join("etcd-other.log"), "x").unwrap();
        prune(&path, Rotation { max_backups: 2, ..settings }).unwrap();
        let mut names: Vec<_> = fs::read_dir(dir.path())
            .unwrap()
            .map(|e| e.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        assert_eq!(names.len(), 4, "{names:?}");
        assert!(names.contains(&"etcd-2002-01-01T00-00-00.000.log".to_owned()), "{names:?}");
        assert!(names.contains(&"etcd-other.log".to_owned()), "{names:?}");
        compress(&dir.path().join("etcd-other.log")).unwrap();
        assert!(dir.path().join("etcd-other.log.gz").exists());
    }
}
