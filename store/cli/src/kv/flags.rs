//! The command line of `kijabi kv`, with etcdctl's names.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

use bytes::Bytes;
use clap::{Args, Subcommand, ValueEnum};
use kijabi_store_flags::StoreFlags;

#[derive(Args, Debug)]
pub struct Kv {
    #[command(subcommand)]
    pub(super) command: Command,
    #[command(flatten)]
    pub(super) target: Target,
    /// Output format; JSON has keys and values in base64, as etcdctl's does.
    #[arg(short, long, visible_short_alias = 'w', visible_alias = "write-out", global = true)]
    #[arg(env = "ETCDCTL_WRITE_OUT", default_value = "simple")]
    pub(super) output: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    Simple,
    Json,
}

#[derive(Args, Debug)]
#[command(mut_arg("dial_timeout", |it| it.default_value("2s")))]
#[command(mut_arg("command_timeout", |it| {
    it.default_value("5s").help("Time to find a member that has a leader, and time for its answer")
}))]
pub(super) struct Target {
    #[command(flatten)]
    pub(super) flags: StoreFlags,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Print a key, or a range of keys, with the values.
    Get(Get),
    /// Write a key.
    Put {
        /// The key.
        #[arg(id = "KEY")]
        key: OsString,
        /// The value; standard input if not given.
        #[arg(allow_negative_numbers = true)]
        value: Option<OsString>,
        /// Lease to attach the key to, in hexadecimal.
        #[arg(long, value_parser = |text: &str| i64::from_str_radix(text, 16))]
        lease: Option<i64>,
    },
    /// Delete a key, or a range of keys, and print how many there were.
    Del(Keys),
    /// Print changes until interrupted; continues on another member if one fails.
    Watch {
        #[command(flatten)]
        keys: Keys,
        /// First revision to print; 0 is the next one.
        #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(i64).range(0..))]
        rev: i64,
    },
    /// Print the state of each endpoint; fails if one is down, has no leader or has an alarm.
    Status,
}

#[derive(Args, Debug)]
pub(super) struct Get {
    #[command(flatten)]
    pub(super) keys: Keys,
    /// Revision to read at; 0 is the current one.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(i64).range(0..))]
    pub(super) rev: i64,
    /// Most keys to print; 0 is no limit.
    #[arg(long, default_value_t = 0)]
    pub(super) limit: u32,
    /// Leave out the values.
    #[arg(long)]
    pub(super) keys_only: bool,
    /// Leave out the keys. A single key's value goes into a pipe without a final newline.
    #[arg(long, conflicts_with = "keys_only")]
    pub(super) print_value_only: bool,
}

#[derive(Args, Debug)]
pub(super) struct Keys {
    /// The key, or the first of a range.
    #[arg(id = "KEY")]
    key: OsString,
    /// The first key after the range.
    range_end: Option<OsString>,
    /// All keys that begin with KEY.
    #[arg(long, conflicts_with = "range_end")]
    prefix: bool,
}

impl Keys {
    /// `key` and `range_end` of a request.
    pub(super) fn range(&self) -> (Bytes, Bytes) {
        let mut key = self.key.as_bytes().to_vec();
        let mut end = self.range_end.as_deref().unwrap_or_default().as_bytes().to_vec();
        if self.prefix {
            end = match key.iter().rposition(|byte| *byte < u8::MAX) {
                Some(at) => [&key[..at], &[key[at] + 1]].concat(),
                None => vec![0],
            };
            if key.is_empty() {
                key.push(0);
            }
        }
        (key.into(), end.into())
    }
}
