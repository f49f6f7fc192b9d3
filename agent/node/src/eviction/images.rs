//! Image garbage collection. A newly pulled image is kept for a minimum age, since its container
//! may be about to start.
// Differs from Kubernetes: images that were imported, not pulled, are kept, since nobody could fetch them
// again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};

use crate::node::settings::ImageGc;
use crate::runtime::{Image, PodRecord, Runtime};

/// The kubelet's image GC period.
const POLL_PERIOD: Duration = Duration::from_secs(300);

/// When each image was last in use, or seen first, by id.
#[derive(Debug)]
pub(super) struct Images {
    used: BTreeMap<String, Instant>,
    last_run: Option<Instant>,
    policy: ImageGc,
}

/// The bytes to free to reach the low threshold; `None` below the high threshold.
fn excess(policy: ImageGc, used: u64, available: u64) -> Option<u64> {
    let all = used + available;
    let is_full = policy.high_percent < 100 && all > 0 && used * 100 >= all * policy.high_percent;
    is_full.then(|| used.saturating_sub(all / 100 * policy.low_percent))
}

impl Images {
    pub(super) fn new(policy: ImageGc) -> Self {
        Self { used: BTreeMap::new(), last_run: None, policy }
    }

    /// Runs a collection if one is due.
    pub(super) async fn collect_if_due(&mut self, runtime: &dyn Runtime, data: &Path) {
        if self.last_run.is_some_and(|at| at.elapsed() < POLL_PERIOD) {
            return;
        }
        self.last_run = Some(clock::now());
        let Ok(disk) = rustix::fs::statvfs(data) else { return };
        let used = disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize;
        let wanted = excess(self.policy, used, disk.f_bavail * disk.f_frsize).unwrap_or(0);
        // Also notes which images are in use.
        self.free(runtime, wanted).await;
    }

    /// Removes unused images, least recently used first, until `wanted` bytes are freed. Returns
    /// the bytes freed.
    pub(super) async fn free(&mut self, runtime: &dyn Runtime, wanted: u64) -> u64 {
        let (images, pods) = (runtime.images().await, runtime.list().await);
        let (Ok(images), Ok(pods)) = (images, pods) else { return 0 };
        if self.used.is_empty() {
            // Images that predate this agent count as old enough.
            let before =
                clock::now().checked_sub(self.policy.minimum_age).unwrap_or_else(clock::now);
            self.unused(images.clone(), &pods, before);
        }
        let mut freed = 0;
        for image in self.unused(images, &pods, clock::now()) {
            if freed >= wanted {
                break;
            }
            match runtime.remove_image(&image.id).await {
                Ok(()) => freed += image.size,
                Err(error) => tracing::debug!(image = image.id, %error, "an image stays"),
            }
        }
        if freed > 0 {
            tracing::info!(bytes = freed, "removed unused images");
        }
        freed
    }

    /// The removable images, least recently used first.
    fn unused(
        &mut self,
        images: Vec<Image>,
        pods: &BTreeMap<String, PodRecord>,
        now: Instant,
    ) -> Vec<Image> {
        let containers = pods.values().flat_map(|pod| &pod.observed.containers);
        let named: BTreeSet<&str> =
            containers.flat_map(|it| [it.image.as_str(), it.image_id.as_str()]).collect();
        let is_used = |it: &Image| {
            let names = it.tags.iter().chain(&it.digests).chain(std::iter::once(&it.id));
            names.into_iter().any(|name| named.contains(name.as_str()))
        };
        self.used.retain(|id, _| images.iter().any(|it| it.id == *id));
        for image in &images {
            let at = self.used.entry(image.id.clone()).or_insert(now);
            if is_used(image) {
                *at = now;
            }
        }
        let age = |it: &Image| self.used.get(&it.id).map_or(Duration::ZERO, |at| now - *at);
        let is_evictable = |it: &Image| {
            !it.is_pinned
                && !is_used(it)
                && !it.digests.is_empty()
                && age(it) >= self.policy.minimum_age
        };
        let mut unused: Vec<Image> = images.into_iter().filter(is_evictable).collect();
        unused.sort_by_key(|it| std::cmp::Reverse(age(it)));
        unused
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::{Container, Observed};

    #[test]
    fn image_gc_frees_down_to_the_low_threshold() {
        let policy = ImageGc::default();
        assert_eq!(excess(policy, 84, 16), None);
        assert_eq!(excess(policy, 9_000, 1_000), Some(1_000));
        assert_eq!(excess(policy, 0, 0), None);
        assert_eq!(excess(ImageGc { high_percent: 100, ..policy }, 9_000, 0), None);
    }

    #[test]
    fn the_image_that_was_not_used_for_longest_goes_first() {
        let image = |id: &str, is_pulled: bool| Image {
            id: id.to_owned(),
            digests: if is_pulled { vec![format!("x@{id}")] } else { Vec::new() },
            ..Image::default()
        };
        let all = || {
            vec![image("new", true), image("old", true), image("used", true), image("own", false)]
        };
        let container = Container { image_id: "used".to_owned(), ..Container::default() };
        let observed = Observed { containers: vec![container], ..Observed::default() };
        let pods =
            BTreeMap::from([("u".to_owned(), PodRecord { observed, ..PodRecord::default() })]);
        let policy = ImageGc::default();
        let (mut images, start) = (Images::new(policy), clock::now());
        images.unused(vec![image("old", true)], &pods, start);
        assert!(images.unused(all(), &pods, start + policy.minimum_age / 2).is_empty());
        let unused = images.unused(all(), &pods, start + policy.minimum_age * 2);
        assert_eq!(unused.iter().map(|it| it.id.as_str()).collect::<Vec<_>>(), ["old", "new"]);
    }
}
