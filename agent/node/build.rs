//! Compiles the program of the pause image.

use std::path::PathBuf;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=pause/pause.c");
    let output = PathBuf::from(std::env::var_os("OUT_DIR").expect("set by cargo")).join("pause");
    // Only the compiler is taken over: CFLAGS may ask for what needs a C library.
    let status = Command::new(cc::Build::new().get_compiler().path())
        .args(["-Os", "-s", "-static", "-nostdlib", "-ffreestanding", "-fno-stack-protector"])
        .args(["-fno-pie", "-no-pie", "-Wl,--build-id=none", "pause/pause.c", "-o"])
        .arg(output)
        .status()
        .expect("a C compiler is needed");
    assert!(status.success(), "pause/pause.c did not compile");
}
