//! Compiles the `.proto` files, without `protoc`, and the program of the pause image.

use std::path::PathBuf;
use std::process::Command;

fn main() {
    messages().expect("the files in proto/ compile");
    pause();
}

fn messages() -> Result<(), Box<dyn std::error::Error>> {
    /// For the checkpoints of resource claims, which thus depend on the names of these fields.
    const SERDE: &str = "#[derive(serde::Serialize, serde::Deserialize)]";

    println!("cargo::rerun-if-changed=proto");
    let files = ["csi", "device_plugin", "dra", "pod_resources", "pods", "registration"];
    tonic_prost_build::configure()
        .btree_map(".device_plugin")
        .btree_map(".dra")
        .type_attribute(".dra.Claim", SERDE)
        .type_attribute(".dra.Device", SERDE)
        .compile_fds(protox::compile(files.map(|name| format!("{name}.proto")), ["proto"])?)?;
    Ok(())
}

fn pause() {
    println!("cargo::rerun-if-changed=pause/pause.c");
    let output = PathBuf::from(std::env::var_os("OUT_DIR").expect("set by cargo")).join("pause");
    // Only the compiler is taken over: CFLAGS may ask for what needs a C library.
    let status = Command::new(cc::Build::new().get_compiler().path())
        // C23, by the name that Debian's cross compiler knows, too.
        .arg("-std=gnu2x")
        .args(["-Os", "-s", "-static", "-nostdlib", "-ffreestanding", "-fno-stack-protector"])
        .args(["-fno-pie", "-no-pie", "-Wl,--build-id=none", "pause/pause.c", "-o"])
        .arg(output)
        .status()
        .expect("a C compiler is needed");
    assert!(status.success(), "pause/pause.c did not compile");
}
