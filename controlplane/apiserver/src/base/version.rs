//! The `/version` response. `gitVersion` names the Kubernetes API that is served, not this
//! program's release, because clients compare it with their own.

use kijabi_model::version::{Level, MINOR};
use serde_json::{Value, json};

/// The version of Kubernetes whose API is served.
pub const GIT_VERSION: &str = kijabi_model::version::GIT_VERSION;

/// The `/version` response with `level` as the emulated version.
pub(crate) fn version_at(level: Level) -> Value {
    json!({
        "major": "1",
        "minor": MINOR.to_string(),
        "emulationMajor": "1",
        "emulationMinor": level.minor().to_string(),
        "minCompatibilityMajor": "1",
        "minCompatibilityMinor": (level.minor() - 1).to_string(),
        "gitVersion": GIT_VERSION,
        "gitCommit": option_env!("KIJABI_COMMIT").unwrap_or("unknown"),
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "",
        "compiler": "rustc",
        "platform": platform(),
    })
}

/// The platform as Go names it.
fn platform() -> String {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    format!("{}/{arch}", std::env::consts::OS)
}
