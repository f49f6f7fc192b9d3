//! Test helpers: a real etcd with this crate's client, and openssl.

use std::process::Command;

use kijabi_harness::member::{Kind, Member};
use kijabi_harness::process::succeed;

use crate::backend::storage::Client;

/// Starts the etcd on the path, which ends when it is dropped.
pub(crate) fn start_etcd() -> Member {
    Member::start_with(Kind::Line(&["etcd"]), &["--unsafe-no-fsync"])
}

/// A client of the store at `url`.
pub(crate) fn connect(url: &str) -> Client {
    Client::connect(&[url.to_owned()], &Default::default(), &[]).unwrap()
}

/// What openssl prints for these arguments; `key.pem` among them has the text `key`.
pub(crate) fn openssl(arguments: &str, key: &str) -> String {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("key.pem"), key).unwrap();
    succeed(Command::new("openssl").args(arguments.split_whitespace()).current_dir(&folder))
}
