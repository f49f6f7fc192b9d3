//! Transactions for the `nft` program.

use crate::Error;
use crate::command::with_input;
use crate::netlink::IPV6;
use crate::ruleset::Written;

/// Applies all of `commands` or none.
pub(crate) async fn nft(commands: &str) -> Result<(), Error> {
    if commands.is_empty() {
        return Ok(());
    }
    with_input("nft", &["-f", "-"], commands).await
}

fn family_name(family: u8) -> &'static str {
    if family == IPV6 { "ip6" } else { "ip" }
}

/// The commands that delete a table. Adding it first makes them succeed if it is not there.
pub(crate) fn delete_table(family: u8, table: &str) -> String {
    let family = family_name(family);
    format!("add table {family} {table}\ndelete table {family} {table}\n")
}

/// A small table that is written whole, when it has to change or was lost.
#[derive(Debug)]
pub(crate) struct KeptTable {
    family: u8,
    name: String,
    chain: &'static str,
    written: Option<(String, Written)>,
}

impl KeptTable {
    /// `chain` is one of its chains that always has rules.
    pub(crate) fn new(family: u8, name: &str, chain: &'static str) -> Self {
        Self { family, name: name.to_owned(), chain, written: None }
    }

    /// Makes sure that the kernel has the table with this content.
    pub(crate) async fn ensure(&mut self, content: String) -> Result<(), Error> {
        let (family, chain) = (self.family, self.chain);
        let Self { name, written, .. } = self;
        if let Some((_, table)) = written.as_ref().filter(|it| it.0 == content) {
            if !table.is_lost().await {
                return Ok(());
            }
            tracing::warn!(table = name.as_str(), "a table was removed; restoring it");
        }
        *written = None;
        let deletion = delete_table(family, name);
        nft(&format!("{deletion}table {} {name} {{\n{content}}}\n", family_name(family))).await?;
        *written = Some((content, Written::note(family, name, chain).await));
        Ok(())
    }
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
