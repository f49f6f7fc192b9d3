//! Transactions for the `nft` program.

use crate::Error;
use crate::command::with_input;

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
