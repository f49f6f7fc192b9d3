//! This machine's part in `kijabi upgrade`: it receives a new program, tries it and installs it.
//!
//! The running process executes the new program from a staging directory. A guard, which is the old
//! program, installs it once it works. Until then any restart brings the old one back.

pub(crate) mod file;
pub(crate) mod guard;
pub(crate) mod install;
pub(crate) mod receiver;

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// On the node's server. GET tells the [`State`], PUT stages a file and tells its [`Versions`], POST
/// takes a [`Switch`], and DELETE discards what is staged.
pub(crate) const PATH: &str = "/kijabi/program";
/// The header of a PUT with the file's SHA-256, in hexadecimal.
pub(crate) const DIGEST_HEADER: &str = "kijabi-sha256";
/// Held while a file is staged or tried.
const LOCK: &str = "upgrade.lock";
/// Why the last trial has failed.
const FAILURE: &str = "upgrade.failed";

/// What `kijabi program-versions` prints, for the release before it to read.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Versions {
    pub(crate) kijabi: String,
    pub(crate) kubernetes: String,
}

impl Versions {
    pub(crate) fn print() -> anyhow::Result<()> {
        Ok(serde_json::to_writer(std::io::stdout(), &Self::own())?)
    }

    pub(crate) fn own() -> Self {
        Self {
            kijabi: env!("CARGO_PKG_VERSION").to_owned(),
            kubernetes: kijabi_agent::KUBELET_VERSION.to_owned(),
        }
    }
}

/// The program that a machine runs.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct State {
    pub(crate) versions: Versions,
    pub(crate) program: file::Program,
    /// The package manager that owns it.
    pub(crate) manager: Option<String>,
    pub(crate) has_opted_out: bool,
    pub(crate) is_busy: bool,
    pub(crate) failure: Option<String>,
}

/// The order to run the staged program.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Switch {
    pub(crate) digest: String,
    pub(crate) timeout: Duration,
}
