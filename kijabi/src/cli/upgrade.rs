//! Flags of `kijabi upgrade`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::{DataDir, duration};
use crate::machine::location::Location;

#[derive(Args, Debug)]
pub(crate) struct Upgrade {
    /// The .deb or .tar.gz of a release, or the program itself; one for each architecture.
    #[arg(required = true, value_name = "FILE")]
    pub(crate) files: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) data: DataDir,
    /// Where the backup goes: a file or s3://BUCKET/KEY. Default: backups/ in the data directory.
    #[arg(long)]
    pub(crate) backup: Option<Location>,
    /// Leave this machine out; may be repeated.
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    pub(crate) skip: Vec<String>,
    /// Check the files on each machine, but upgrade none.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// How long to wait for a healthy cluster, and for each machine's new program.
    #[arg(long, default_value = "3m", value_parser = duration)]
    pub(crate) timeout: Duration,
}

#[derive(Args, Debug)]
pub(crate) struct Guard {
    /// The process of `kijabi run`.
    #[arg(value_parser = clap::value_parser!(i32).range(1..))]
    pub(crate) pid: i32,
    /// How long it may take.
    pub(crate) seconds: u64,
    #[command(flatten)]
    pub(crate) data: DataDir,
}
