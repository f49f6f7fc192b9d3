//! An `nft` process that owns tables. `nft flush ruleset` skips a table with the flag `owner`, which
//! only the socket that created it can change, and which the kernel removes with that socket.
//!
//! The process outlives the agent, as containers do. It reads from one named pipe and writes its errors
//! to another, through which the next agent finds it.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::io::Errno;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::pipe::{OpenOptions, Receiver, Sender};

use crate::Error;
use crate::command::command;

const INPUT: &str = "nft-owner.in";
const ERRORS: &str = "nft-owner.err";
const TRANSACTION: &str = "nft-owner.nft";
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_POLL: Duration = Duration::from_millis(10);

/// The owner whose files are in one directory, whether or not it runs.
#[derive(Debug)]
pub(crate) struct Owner {
    directory: PathBuf,
}

impl Owner {
    pub(crate) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned() }
    }

    /// Applies all of `commands` or none, and starts the process first if it does not run.
    pub(crate) async fn apply(&self, commands: &str) -> Result<(), Error> {
        let answer = tokio::time::timeout(REPLY_TIMEOUT, self.ask(commands)).await;
        let reason = match answer.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(None) => return Ok(()),
            Ok(Some(refusal)) => refusal,
            Err(error) => error.to_string(),
        };
        Err(Error::Command { command: "nft --interactive".to_owned(), reason })
    }

    /// Ends the process, and so removes its tables.
    pub(crate) async fn stop(&self) -> Result<(), Error> {
        let Ok(mut input) = self.input() else { return Ok(()) };
        let stopping = async {
            // If this fails, it has ended already.
            let _ = input.write_all(b"quit\n").await;
            while self.input().is_ok() {
                tokio::time::sleep(EXIT_POLL).await;
            }
        };
        let stopped = tokio::time::timeout(REPLY_TIMEOUT, stopping).await;
        stopped
            .map_err(|_| Error::Config("the process `nft --interactive` does not end".to_owned()))
    }

    /// Fails if nobody reads the pipe.
    fn input(&self) -> io::Result<Sender> {
        OpenOptions::new().open_sender(self.directory.join(INPUT))
    }

    /// The first error of the transaction, if it has one.
    async fn ask(&self, commands: &str) -> io::Result<Option<String>> {
        std::fs::create_dir_all(&self.directory)?;
        for name in [INPUT, ERRORS] {
            let (path, mode) = (self.directory.join(name), Mode::RUSR | Mode::WUSR);
            match mknodat(CWD, path, FileType::Fifo, mode, 0) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let errors = OpenOptions::new().open_receiver(self.directory.join(ERRORS))?;
        let mut input = self.input().or_else(|_| self.start().and_then(|()| self.input()))?;
        let mut errors = BufReader::new(errors);
        // What an earlier agent has asked for comes first.
        first_error(&mut input, &mut errors, "").await?;
        std::fs::write(self.directory.join(TRANSACTION), commands)?;
        first_error(&mut input, &mut errors, &format!("include \"./{TRANSACTION}\"\n")).await
    }

    fn start(&self) -> io::Result<()> {
        // With both ends of a pipe, it sees neither the end of its input nor SIGPIPE.
        let open =
            |name: &str| File::options().read(true).write(true).open(self.directory.join(name));
        let mut nft = command("nft");
        nft.arg("--interactive").current_dir(&self.directory).process_group(0);
        // It would write its history to the home directory.
        nft.env("HOME", "/dev/null");
        nft.stdin(open(INPUT)?).stdout(Stdio::null()).stderr(open(ERRORS)?).spawn().map(drop)
    }
}

/// Sends a line. `nft` does not confirm a success, so a word follows that it rejects and quotes.
async fn first_error(
    input: &mut Sender,
    errors: &mut BufReader<Receiver>,
    line: &str,
) -> io::Result<Option<String>> {
    let end = format!("end-{}", kijabi_common::rng::below(u64::MAX));
    input.write_all(format!("{line}{end}\n").as_bytes()).await?;
    let (mut lines, mut first, mut count) = (errors.lines(), None, 0_usize);
    while let Some(line) = lines.next_line().await? {
        if line.trim() == end {
            return Ok(first.filter(|_| count > 1));
        }
        if line.contains("Error") {
            count += 1;
            first.get_or_insert(line);
        }
    }
    Err(io::Error::other(first.unwrap_or_else(|| "it has ended".to_owned())))
}
