//! Restarts the managed containerd when it exits or is replaced on disk. Containers survive that,
//! thanks to their shims.
//!
//! A package upgrade restarts only the machine's own containerd. Ours would keep its vulnerabilities,
//! and start shims of a version that it may not understand.

use std::time::Duration;

use super::installed::Installed;
use super::{Paths, Start, ensure, log, running};
use crate::runtime::cri::Cri;
use crate::runtime::sandbox_health::SandboxHealth;

const CHECK_PERIOD: Duration = Duration::from_secs(2);

/// Runs until dropped. `in_use` is what was installed when containerd was started or adopted.
pub(crate) async fn run(paths: Paths, mut in_use: Installed, cri: Cri, sandboxes: SandboxHealth) {
    let mut last_seen = in_use.clone();
    loop {
        tokio::time::sleep(CHECK_PERIOD).await;
        if let Err(error) = log::rotate(&paths.log_file()) {
            tracing::warn!(%error, "cannot rotate containerd's log");
        }
        let installed = Installed::read();
        // Files that have changed since the last check may still be being written.
        let is_settled = std::mem::replace(&mut last_seen, installed.clone()) == installed;
        let is_replaced = is_settled && installed != in_use;
        let has_exited = running(&paths).is_none();
        if !is_replaced && !has_exited {
            continue;
        }
        let _paused = if has_exited { None } else { cri.pause_starts().await };
        // This stops the old containerd only if all programs are there and the new one runs.
        match ensure(&paths).await {
            Ok(start) => {
                if has_exited {
                    tracing::warn!("containerd exited and was restarted");
                } else if start == Start::Started {
                    tracing::info!("containerd was restarted, because its programs were replaced");
                }
                in_use = installed;
            }
            Err(error) => tracing::error!(%error, "cannot restart containerd"),
        }
        if is_replaced {
            sandboxes.suspect();
        }
    }
}
