//! Programs of the system that the agent calls: where they are found, and that they are there.
//!
//! Must not know: what they are called for. A newcomer's trap: a service manager or cron gives a
//! short PATH without the sbin folders, where runc, nft and ip are.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Stdio;

use rustix::fs::{Access, access};
use tokio::process::Command;

use crate::Error;

/// Folders looked into after those of PATH.
const MORE_FOLDERS: [&str; 4] = ["/usr/local/sbin", "/usr/sbin", "/sbin", "/usr/bin"];

fn path() -> OsString {
    let own = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&own).chain(MORE_FOLDERS.map(PathBuf::from));
    std::env::join_paths(folders).unwrap_or(own)
}

/// Where a program is, if it is installed.
pub fn find(program: &str) -> Option<PathBuf> {
    let is_executable = |file: &PathBuf| file.is_file() && access(file, Access::EXEC_OK).is_ok();
    std::env::split_paths(&path()).map(|folder| folder.join(program)).find(is_executable)
}

/// A command that is looked for in the system folders, too, as are the programs it calls.
pub fn command(program: &str) -> Command {
    // Given a bare name and another PATH, the standard library forks instead of using `posix_spawn`.
    // A fork takes time in proportion to this process's memory.
    let mut command = Command::new(find(program).unwrap_or_else(|| program.into()));
    command.arg0(program);
    command.env("PATH", path());
    command
}

/// Runs a program that reads `input`, and returns what it said if it failed.
pub async fn with_input(
    program: &'static str,
    arguments: &[&str],
    input: &str,
) -> Result<(), Error> {
    use tokio::io::AsyncWriteExt as _;

    let mut child = command(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(Error::file(program))?;
    let mut stdin = child.stdin.take().expect("stdin was asked for above");
    // A program that does not read on says why by its exit.
    let _ = stdin.write_all(input.as_bytes()).await;
    drop(stdin);
    let output = child.wait_with_output().await.map_err(Error::file(program))?;
    if output.status.success() {
        return Ok(());
    }
    Err(Error::Command {
        command: format!("{program} {}", arguments.join(" ")),
        reason: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    })
}

/// Checks that a program is installed.
pub fn require(program: &'static str, hint: &'static str) -> Result<(), Error> {
    find(program).map(drop).ok_or(Error::Missing { program, hint })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_started_by_its_full_path() {
        assert!(PathBuf::from(command("sh").as_std().get_program()).is_absolute());
    }

    #[test]
    fn a_missing_program_is_named_with_how_to_get_it() {
        assert!(require("sh", "").is_ok());
        let error = require("no-such-program", "apt-get install it").unwrap_err();
        assert_eq!(error.to_string(), "no-such-program is not installed: apt-get install it");
    }
}
