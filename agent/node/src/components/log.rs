//! Each component's part of the process's log, as a file in CRI's format.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::limits::LOG_BYTES_MAX;

const LOG_DIR: &str = "log/components";

/// The current log of a component, or the one that the previous process left, in an agent's
/// directory.
pub(crate) fn log_path(data_dir: &Path, component: &str, previous: bool) -> PathBuf {
    let ending = if previous { "previous.log" } else { "log" };
    data_dir.join(LOG_DIR).join(format!("{component}.{ending}"))
}

/// Writes the logs that `kubectl logs` shows for pods without a container.
#[derive(Debug)]
pub struct Logs {
    data_dir: PathBuf,
    /// Each component's file and its size in bytes.
    files: BTreeMap<&'static str, (File, u64)>,
}

impl Logs {
    /// Begins empty logs in the agent's directory. Those that are there become the previous ones.
    pub fn begin(
        data_dir: &Path,
        components: impl IntoIterator<Item = &'static str>,
    ) -> io::Result<Self> {
        fs::create_dir_all(data_dir.join(LOG_DIR))?;
        fs::set_permissions(data_dir.join(LOG_DIR), Permissions::from_mode(0o700))?;
        let mut files = BTreeMap::new();
        for component in components {
            let path = log_path(data_dir, component, false);
            if path.exists() {
                fs::rename(&path, log_path(data_dir, component, true))?;
            }
            files.insert(component, (File::create(path)?, 0));
        }
        Ok(Self { data_dir: data_dir.to_owned(), files })
    }

    /// Appends lines to a component's log, if it has one. A full log is replaced by an empty one.
    pub fn append(&mut self, component: &str, text: &str) -> io::Result<()> {
        let Some((file, size)) = self.files.get_mut(component) else { return Ok(()) };
        if *size >= LOG_BYTES_MAX {
            // Readers that follow the log notice a new file, not a truncated one.
            let path = log_path(&self.data_dir, component, false);
            let next = path.with_extension("next");
            (*file, *size) = (File::create(&next)?, 0);
            fs::rename(next, path)?;
        }
        let now = crate::time::now();
        let lines = text.lines().map(|line| format!("{now:.9} stderr F {line}\n"));
        let lines = lines.collect::<Vec<_>>().concat();
        *size += lines.len() as u64;
        file.write_all(lines.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_file::tail_text;

    #[test]
    fn a_log_is_bounded_and_outlives_one_restart() {
        let data = tempfile::tempdir().unwrap();
        let read = |previous| tail_text(&log_path(data.path(), "etcd", previous), 10, 100);
        let mut logs = Logs::begin(data.path(), ["etcd"]).unwrap();
        logs.append("etcd", &"x".repeat(LOG_BYTES_MAX as usize)).unwrap();
        logs.append("etcd", "one\ntwo\n").unwrap();
        logs.append("another", "three\n").unwrap();
        assert_eq!(read(false), "one\ntwo\n");
        Logs::begin(data.path(), ["etcd"]).unwrap();
        assert_eq!((read(false).as_str(), read(true).as_str()), ("", "one\ntwo\n"));
    }
}
