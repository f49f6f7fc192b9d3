//! Tells the program its commit. A build script would make cargo recompile its whole package after
//! each commit; with a macro, only the target that calls it is recompiled.

use std::path::Path;
use std::process::Command;

use proc_macro::TokenStream;

const DIGITS: usize = 8;
const DIRECTORY: &str = env!("CARGO_MANIFEST_DIR");

/// The abbreviated commit: `KIJABI_COMMIT` if that is set, else the checkout's, else "unknown".
#[proc_macro]
pub fn short(_: TokenStream) -> TokenStream {
    // Cargo tracks the variables and files that these expressions read.
    let mut inputs = vec![r#"option_env!("KIJABI_COMMIT")"#.to_owned()];
    let commit = std::env::var("KIJABI_COMMIT").ok().or_else(|| checked_out(&mut inputs));
    let commit: String = commit.as_deref().unwrap_or("unknown").chars().take(DIGITS).collect();
    let code = format!("const {{ let _ = ({},); {commit:?} }}", inputs.join(","));
    code.parse().expect("the literals are escaped")
}

fn checked_out(inputs: &mut Vec<String>) -> Option<String> {
    // An unpacked archive may lie inside another project's repository.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    let branch = git(&["symbolic-ref", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = Path::new(DIRECTORY).join(git(&["rev-parse", "--git-path", name])?);
        if path.is_file() {
            inputs.push(format!("include_bytes!({:?})", path.to_str()?));
        }
    }
    git(&["rev-parse", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").current_dir(DIRECTORY).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
