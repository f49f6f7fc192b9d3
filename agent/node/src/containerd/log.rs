//! Bounds the size of containerd's own log.

use std::io;
use std::path::Path;

use crate::limits::LOG_BYTES_MAX;

/// Copies a full log to `NAME.1` and empties it. It cannot be moved: containerd never opens it again.
pub(crate) fn rotate(log: &Path) -> io::Result<()> {
    if log.metadata().is_ok_and(|it| it.len() >= LOG_BYTES_MAX) {
        // On a full disk the copy fails, and emptying the log matters all the more.
        let copied = std::fs::copy(log, log.with_extension("log.1"));
        std::fs::File::options().write(true).open(log)?.set_len(0)?;
        copied?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn writes_continue_in_the_truncated_log_after_rotation() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("c.log");
        let mut writer = std::fs::File::options().create(true).append(true).open(&log).unwrap();
        writer.set_len(LOG_BYTES_MAX).unwrap();
        rotate(&log).unwrap();
        writer.write_all(b"next").unwrap();
        rotate(&log).unwrap();
        assert_eq!(std::fs::read(&log).unwrap(), b"next");
        assert_eq!(folder.path().join("c.log.1").metadata().unwrap().len(), LOG_BYTES_MAX);
    }
}
