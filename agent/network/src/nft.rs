//! Transactions for the `nft` program.

use std::fmt;

use kijabi_common::ip::Family;

use crate::Error;
use crate::command::with_input;

/// The `nft` syntax that differs between IP families.
pub(crate) trait Syntax: Copy {
    /// The family of a table, and the header in a match.
    fn ip(self) -> &'static str;
    /// The type of an address.
    fn address_type(self) -> &'static str;
    /// The loopback addresses.
    fn loopback(self) -> &'static str;
}

impl Syntax for Family {
    fn ip(self) -> &'static str {
        self.pick("ip", "ip6")
    }

    fn address_type(self) -> &'static str {
        self.pick("ipv4_addr", "ipv6_addr")
    }

    fn loopback(self) -> &'static str {
        self.pick("127.0.0.0/8", "::1")
    }
}

/// The family and the name of a table. It is displayed as commands name it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableId {
    pub(crate) family: Family,
    pub(crate) name: String,
}

impl TableId {
    pub(crate) fn new(family: Family, name: impl Into<String>) -> Self {
        Self { family, name: name.into() }
    }

    /// The commands that delete it. Adding it first makes them succeed if it is not there.
    pub(crate) fn deletion(&self) -> String {
        format!("add table {self}\ndelete table {self}\n")
    }
}

impl fmt::Display for TableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.family.ip(), self.name)
    }
}

/// The families that the kernel has.
pub(crate) fn families() -> impl Iterator<Item = Family> {
    let has_ipv6 = std::path::Path::new("/proc/sys/net/ipv6").exists();
    std::iter::once(Family::V4).chain(has_ipv6.then_some(Family::V6))
}

/// Removes the tables of this name; one that is not there is fine.
pub(crate) async fn remove_tables(name: &str) -> Result<(), Error> {
    nft(&families().map(|it| TableId::new(it, name).deletion()).collect::<String>()).await
}

/// Applies all of `commands` or none.
pub(crate) async fn nft(commands: &str) -> Result<(), Error> {
    if commands.is_empty() {
        return Ok(());
    }
    with_input("nft", &["-f", "-"], commands).await
}

/// Applies transactions in a temporary network namespace and lists the resulting rules.
#[cfg(test)]
pub(crate) fn ruleset_after(transactions: &[String]) -> String {
    let folder = tempfile::tempdir().unwrap();
    let each = "for file; do nft -f $file || exit 1; done; nft list ruleset";
    let mut command = std::process::Command::new("unshare");
    command.args(["--map-root-user", "--net", "sh", "-c", each, "sh"]);
    for (index, text) in transactions.iter().enumerate() {
        let file = folder.path().join(index.to_string());
        std::fs::write(&file, text).unwrap();
        command.arg(file);
    }
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}
