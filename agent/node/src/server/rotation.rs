//! Rotates container logs. The runtime keeps writing to the renamed file until it is told to reopen
//! the log, so no output is lost.
// Differs from Kubernetes: rotated files are not compressed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kijabi_client::Key;
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};

use crate::node::settings::Settings;
use crate::pod::Shared;
use crate::runtime::RunState;
use crate::volume::Volumes;

/// How often the logs of the containers in pods' statuses are measured. A container can write hundreds
/// of megabytes in that time.
const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// How often the runtime's list of containers is used in any case (`containerLogMonitorInterval`).
const LIST_EVERY: Duration = Duration::from_secs(10);

/// Rotates logs until `shutdown`.
pub(crate) async fn rotate_logs(shared: Arc<Shared>, shutdown: Shutdown) {
    let Some(volumes) = &shared.volumes else { return };
    let mut listed_at = clock::now();
    loop {
        tokio::select! {
            () = shutdown.wait() => return,
            () = tokio::time::sleep(MEASURE_EVERY) => {}
        }
        let is_due = listed_at.elapsed() >= LIST_EVERY
            || shared
                .known
                .pods()
                .iter()
                .any(|pod| has_full_log(volumes, pod, &shared.host.settings));
        if !is_due {
            continue;
        }
        listed_at = clock::now();
        for (uid, pod) in shared.runtime.list().await.unwrap_or_default() {
            let dir = volumes.log_folder(&pod.namespace, &pod.name, &uid);
            for it in pod.observed.containers.iter().filter(|it| it.state == RunState::Running) {
                let path = dir.join(&it.name).join(format!("{}.log", it.attempt));
                if let Err(error) = rotate(&shared, &it.id, &path).await {
                    tracing::warn!(path = %path.display(), %error, "cannot rotate a container's log");
                }
            }
        }
    }
}

fn has_full_log(volumes: &Volumes, pod: &Pod, settings: &Settings) -> bool {
    let (Some(status), Some(uid)) = (&pod.status, &pod.metadata.uid) else { return false };
    let Key { namespace, name } = Key::of(pod);
    let dir = volumes.log_folder(&namespace, &name, uid);
    let all = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    all.filter(|it| it.state.as_ref().is_some_and(|state| state.running.is_some()))
        .any(|it| is_full(&dir.join(&it.name).join(format!("{}.log", it.restart_count)), settings))
}

fn is_full(log: &Path, settings: &Settings) -> bool {
    log.metadata().is_ok_and(|it| it.len() >= settings.log_bytes_max())
}

/// A missing log is reopened, too: after an interrupted rotation the runtime writes to the moved file.
async fn rotate(shared: &Shared, container_id: &str, log: &Path) -> anyhow::Result<()> {
    let settings = &shared.host.settings;
    let moved = is_full(log, settings)
        .then(|| move_aside(log, clock::wall_ms(), settings.log_files_max()))
        .transpose()?;
    if (moved.is_some() || !log.exists())
        && let Err(error) = shared.runtime.reopen_log(container_id).await
    {
        // The container may just have ended, and its last output must stay readable.
        if let Some(moved) = moved.filter(|_| !log.exists()) {
            let _ = std::fs::rename(moved, log);
        }
        return Err(error.into());
    }
    // Also without a rotation: a moved file can grow after the log has been reopened.
    let log = log.to_owned();
    // A file overshoots a small limit by far, and must not be deleted for that.
    let all_max = settings
        .log_bytes_max()
        .max(crate::limits::LOG_BYTES_MAX)
        .saturating_mul(settings.log_files_max() as u64);
    Ok(tasks::blocking(move || drop_excess(&log, all_max)).await?)
}

/// Moves a log aside, deletes the oldest ones and returns its new path.
fn move_aside(path: &Path, now_ms: u64, files_max: usize) -> std::io::Result<PathBuf> {
    let moved = PathBuf::from(format!("{}.{now_ms}", path.display()));
    std::fs::rename(path, &moved)?;
    let mut old = rotated(path);
    while old.len() >= files_max {
        std::fs::remove_file(old.remove(0))?;
    }
    Ok(moved)
}

/// The rotated files, oldest first.
fn rotated(path: &Path) -> Vec<PathBuf> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name().and_then(|it| it.to_str()))
    else {
        return Vec::new();
    };
    let prefix = format!("{name}.");
    let mut files: Vec<(u64, PathBuf)> = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| {
            let stamp = entry.file_name().to_str()?.strip_prefix(&prefix)?.parse().ok()?;
            Some((stamp, entry.path()))
        })
        .collect();
    files.sort();
    files.into_iter().map(|(_, path)| path).collect()
}

/// Deletes the oldest files while their total exceeds `all_max`. One file can grow by gigabytes
/// between two checks.
fn drop_excess(path: &Path, all_max: u64) {
    // Each is measured once: the runtime may still be writing to the newest.
    let mut sum = 0_u64;
    for file in rotated(path).into_iter().rev() {
        sum = sum.saturating_add(file.metadata().map_or(0, |it| it.len()));
        if sum > all_max {
            let _ = std::fs::remove_file(file);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_grew_too_much_does_not_stay() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("0.log");
        for (stamp, size) in [(1, 1), (2, 10 << 30), (3, 2)] {
            let file = std::fs::File::create(&log).unwrap();
            file.set_len(size).unwrap();
            move_aside(&log, stamp, 5).unwrap();
        }
        drop_excess(&log, 50 << 20);
        let kept: Vec<_> = rotated(&log).iter().map(|it| it.metadata().unwrap().len()).collect();
        assert_eq!(kept, [2]);
    }

    #[test]
    fn the_newest_files_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("0.log");
        for stamp in 1..=9 {
            std::fs::write(&log, format!("{stamp}")).unwrap();
            move_aside(&log, stamp, 5).unwrap();
        }
        let kept: Vec<_> =
            rotated(&log).iter().map(|path| std::fs::read_to_string(path).unwrap()).collect();
        assert_eq!(kept, ["6", "7", "8", "9"]);
    }
}
