//! Tells the program its commit: `KIJABI_COMMIT` if that is set, else the checkout's, else "unknown".

use std::path::Path;
use std::process::Command;

const DIGITS: usize = 8;

fn main() {
    println!("cargo::rerun-if-env-changed=KIJABI_COMMIT");
    let commit = std::env::var("KIJABI_COMMIT").ok().or_else(checked_out);
    let commit: String = commit.as_deref().unwrap_or("unknown").chars().take(DIGITS).collect();
    println!("cargo::rustc-env=KIJABI_SHORT_COMMIT={commit}");
}

fn checked_out() -> Option<String> {
    // An unpacked archive may lie inside another project's repository.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    let branch = git(&["symbolic-ref", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name])?;
        // For a file that is missing, cargo would build the program again each time.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
