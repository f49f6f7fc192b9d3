//! The `/version` response. `gitVersion` names the Kubernetes API that is served, not this
//! program's release, because clients compare it with their own.

use kijabi_model::version::{GIT_VERSION, Level, MINOR, architecture};
use serde_json::{Value, json};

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
        "platform": format!("{}/{}", std::env::consts::OS, architecture()),
    })
}
