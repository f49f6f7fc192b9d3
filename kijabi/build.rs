//! Asks the linker for a smaller and faster program in optimised builds, as far as it and the C library can.
//! Warns if such a build lacks the compiler's profile or the order of its code.

use std::path::Path;
use std::process::{Command, Stdio};

/// One copy of identical functions (lld, gold); a packed table of relocations (glibc 2.36).
const WANTED: [&str; 2] = ["-Wl,--icf=all", "-Wl,-z,pack-relative-relocs"];
/// Puts the functions that run together next to each other (lld).
const CODE_ORDER: &str = "code-order.ld";
/// Gives the compiler its profile.
const PROFILE_WRAPPER: &str = "rustc-profiled.sh";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed={CODE_ORDER}");
    let variable = |name| std::env::var(name).unwrap_or_default();
    if variable("PROFILE") != "release" || variable("HOST") != variable("TARGET") {
        return;
    }
    let flags = variable("CARGO_ENCODED_RUSTFLAGS");
    let order = format!("-T{}/{CODE_ORDER}", variable("CARGO_MANIFEST_DIR"));
    for argument in WANTED.into_iter().chain([order.as_str()]) {
        if works(&variable("RUSTC"), &flags, Path::new(&variable("OUT_DIR")), argument) {
            println!("cargo::rustc-link-arg-bins={argument}");
        } else if argument == order {
            println!(
                "cargo::warning=this linker refuses {CODE_ORDER}: roles will take more memory"
            );
        }
    }
    if !has_profile(&variable("RUSTC")) || !variable("RUSTC_WRAPPER").ends_with(PROFILE_WRAPPER) {
        println!(
            "cargo::warning=the program will be slower: see docs/design/building.md#the-profile"
        );
    }
}

fn has_profile(rustc: &str) -> bool {
    let output = Command::new(rustc).arg("-V").output().map(|it| it.stdout).unwrap_or_default();
    let version = String::from_utf8_lossy(&output);
    Path::new(&format!("rustc-{}.profdata", version.split(' ').nth(1).unwrap_or_default())).exists()
}

/// Whether an empty program links with the argument, and runs.
fn works(rustc: &str, flags: &str, directory: &Path, argument: &str) -> bool {
    let (source, program) = (directory.join("probe.rs"), directory.join("probe"));
    let succeeds = |command: &mut Command| {
        command.stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|it| it.success())
    };
    let mut build = Command::new(rustc);
    build.args(flags.split('\x1f').filter(|flag| !flag.is_empty()));
    build.arg(format!("-Clink-arg={argument}")).arg("-o").arg(&program).arg(&source);
    std::fs::write(&source, "fn main() {}").is_ok()
        && succeeds(&mut build)
        && succeeds(&mut Command::new(program))
}
