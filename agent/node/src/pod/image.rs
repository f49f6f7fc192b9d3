//! Pulls a container's image according to its pull policy.
//!
//! A failed pull shows as `ErrImagePull` until the next sync, and then as `ImagePullBackOff` with
//! the error in its message.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container as ApiContainer, Pod};

use super::backoff::{Backoff, Millis};
use super::launcher::Launcher;
use super::{Failure, PodError, Shared, Waiting, logins};
use crate::events::EventType;
use crate::image::reference;
use crate::pod_state::is_critical;
use crate::runtime::Image;
use crate::volume::is_mounted;

const DISK_CHECK_EVERY: std::time::Duration = std::time::Duration::from_millis(500);

/// The error to show now, and the state to show until the retry.
pub(super) struct ImageError {
    pub(super) error: PodError,
    pub(super) failure: Failure,
}

/// Mounts the image volumes that a container uses, then returns the container's own image.
pub(super) async fn ensure_all(
    launcher: &Launcher,
    pod: &Pod,
    wanted: &ApiContainer,
    pulls: &mut BTreeMap<String, Backoff>,
    now: Millis,
) -> Result<Image, ImageError> {
    let shared = &launcher.shared;
    for volume in pod.spec.as_ref().and_then(|it| it.volumes.as_deref()).unwrap_or_default() {
        let (Some(source), Some(place)) = (&volume.image, launcher.places.get(&volume.name)) else {
            continue;
        };
        if !wanted.volume_mounts.iter().flatten().any(|it| it.name == volume.name)
            || is_mounted(place)
                .map_err(|it| without_backoff("ImageVolumeMountFailed", it.to_string(), now))?
        {
            continue;
        }
        let as_container = ApiContainer {
            name: wanted.name.clone(),
            image: source.reference.clone(),
            image_pull_policy: source.pull_policy.clone(),
            ..ApiContainer::default()
        };
        let image = ensure(launcher, pod, &as_container, pulls, now).await?;
        let mounted = shared.host.image_mounter.mount(&image.id, place).await;
        mounted
            .map_err(|error| without_backoff("ImageVolumeMountFailed", error.to_string(), now))?;
    }
    ensure(launcher, pod, wanted, pulls, now).await
}

/// The image in the store, pulled if the policy says so.
async fn ensure(
    launcher: &Launcher,
    pod: &Pod,
    wanted: &ApiContainer,
    pulls: &mut BTreeMap<String, Backoff>,
    now: Millis,
) -> Result<Image, ImageError> {
    let shared = &launcher.shared;
    let named = wanted.image.clone().unwrap_or_default();
    let event = |kind, reason: &str, text: String| {
        shared.events.container(pod, &wanted.name, kind, reason, text);
    };
    let Some(full) = reference::normalize(&named) else {
        let message = format!(
            "Failed to apply default image tag {named:?}: couldn't parse image name {named:?}: \
             invalid reference format"
        );
        event(EventType::Warning, "InspectFailed", message.clone());
        event(EventType::Warning, "Failed", "Error: InvalidImageName".to_owned());
        return Err(without_backoff("InvalidImageName", message, now));
    };
    let present = match shared.runtime.image(&full).await {
        Ok(present) => present,
        Err(error) => {
            let message = format!("Failed to inspect image {named:?}: {error}");
            event(EventType::Warning, "InspectFailed", message.clone());
            return Err(without_backoff("ImageInspectError", message, now));
        }
    };
    let policy = wanted.image_pull_policy.as_deref().unwrap_or_else(|| {
        if reference::pulls_always_by_default(&named) { "Always" } else { "IfNotPresent" }
    });
    // An image that the pod may not use counts as absent.
    let present = match present {
        Some(image)
            if policy != "Always" && logins::may_use(launcher, pod, &full, &image).await =>
        {
            Some(image)
        }
        _ => None,
    };
    match (policy, present) {
        ("Never" | "IfNotPresent", Some(image)) => {
            let text = format!(
                "Container image {named:?} already present on machine and can be accessed by the pod"
            );
            event(EventType::Normal, "Pulled", text);
            Ok(image)
        }
        ("Never", None) => {
            let message =
                format!("Container image {named:?} is not present with pull policy of Never");
            event(EventType::Warning, "ErrImageNeverPull", message.clone());
            event(EventType::Warning, "Failed", "Error: ErrImageNeverPull".to_owned());
            Err(without_backoff("ErrImageNeverPull", message, now))
        }
        _ => pull(launcher, pod, wanted, &full, pulls, now).await,
    }
}

/// An error without back-off, retried every ten seconds.
fn without_backoff(reason: &'static str, message: String, now: Millis) -> ImageError {
    let held = Waiting { reason: reason.to_owned(), message: message.clone() };
    let failure = Failure { retry_at: now + 10_000, held };
    ImageError { error: PodError::new(reason, message), failure }
}

async fn pull(
    launcher: &Launcher,
    pod: &Pod,
    wanted: &ApiContainer,
    full: &str,
    pulls: &mut BTreeMap<String, Backoff>,
    now: Millis,
) -> Result<Image, ImageError> {
    let shared = &launcher.shared;
    let named = wanted.image.as_deref().unwrap_or_default();
    let event = |kind, reason: &str, text: String| {
        shared.events.container(pod, &wanted.name, kind, reason, text);
    };
    event(EventType::Normal, "Pulling", format!("Pulling image {named:?}"));
    let asked = kijabi_common::clock::now();
    let _turn = shared.pulls.acquire().await;
    let begun = kijabi_common::clock::now();
    let pulled = tokio::select! {
        pulled = pull_with_logins(launcher, pod, full) => pulled,
        () = disk_pressure(shared), if !is_critical(pod) => {
            Err("the pull was canceled because the node is low on disk space".to_owned())
        }
    };
    shared.host.pulls.settle(shared.runtime.as_ref()).await;
    let image = match pulled {
        Ok(id) => shared.runtime.image(&id).await.ok().flatten(),
        Err(message) => {
            event(
                EventType::Warning,
                "Failed",
                format!("Failed to pull image {named:?}: {message}"),
            );
            event(EventType::Warning, "Failed", "Error: ErrImagePull".to_owned());
            let backoff = pulls.entry(full.to_owned()).or_default();
            backoff.tried(now, now);
            let held = Waiting {
                reason: "ImagePullBackOff".to_owned(),
                message: format!("Back-off pulling image {named:?}: ErrImagePull: {message}"),
            };
            let retry_at = now + backoff.wait().as_millis() as i64;
            let error = PodError::new("ErrImagePull", message);
            return Err(ImageError { error, failure: Failure { retry_at, held } });
        }
    };
    let Some(image) = image else {
        let message = format!("image {named:?} was pulled but is not in the runtime's store");
        return Err(without_backoff("ImageInspectError", message, now));
    };
    pulls.remove(full);
    let end = kijabi_common::clock::now();
    event(
        EventType::Normal,
        "Pulled",
        format!(
            "Successfully pulled image {named:?} in {} ({} including waiting). Image size: {} bytes.",
            seconds(end - begun),
            seconds(end - asked),
            image.size
        ),
    );
    Ok(image)
}

/// Resolves once the file system of the images is nearly full.
// Differs from Kubernetes: this cancels pulls, since a small layer can unpack to any size.
async fn disk_pressure(shared: &Shared) {
    if shared.volumes.is_none() {
        return std::future::pending().await;
    }
    while !shared.host.full_disks().images {
        tokio::time::sleep(DISK_CHECK_EVERY).await;
    }
}

/// A short duration as Go prints it, to the millisecond.
fn seconds(duration: std::time::Duration) -> String {
    let millis = duration.as_millis();
    if millis < 1_000 { format!("{millis}ms") } else { format!("{:.3}s", duration.as_secs_f64()) }
}

/// Tries each login that the pod has for the image, or none if it has none. Returns the image's id.
async fn pull_with_logins(launcher: &Launcher, pod: &Pod, full: &str) -> Result<String, String> {
    let shared = &launcher.shared;
    let logins = logins::for_pull(launcher, pod, full).await?;
    let pulls = &shared.host.pulls;
    let unrecorded = |error: std::io::Error| format!("cannot record the pull: {error}");
    let _running = if logins.iter().any(|login| login.secret.is_some()) {
        let before = shared.runtime.image(full).await.map_err(|error| error.to_string())?;
        Some(pulls.begin(full, before.as_ref()).map_err(unrecorded)?)
    } else {
        None
    };
    let attempts: Vec<_> =
        if logins.is_empty() { vec![None] } else { logins.iter().map(Some).collect() };
    let mut errors = Vec::new();
    for login in attempts {
        match shared.runtime.pull(full, login.map(|it| &it.auth)).await {
            Ok(reference) => {
                // Some runtimes answer with a digest reference instead of the id.
                let image = shared.runtime.image(&reference).await.ok().flatten();
                let id = image.map_or(reference, |image| image.id);
                return pulls.grant(&id, full, login).map(|()| id).map_err(unrecorded);
            }
            Err(error) if errors.contains(&error.to_string()) => {}
            Err(error) => errors.push(error.to_string()),
        }
    }
    Err(if errors.len() == 1 { errors.remove(0) } else { format!("[{}]", errors.join(", ")) })
}
