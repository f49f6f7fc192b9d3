//! The CronJob controller and its event handlers.
//!
//! A changed schedule is queued for its next time rather than at once, or it would start a Job for
//! a time before the change.

#[cfg(test)]
mod extremes;
mod plan;
mod reconcile;
pub(crate) mod schedule;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::{CronJob, Job};
use kijabi_client::time::now;
use kijabi_client::{Key, ObjectChange, WorkQueue};
use kijabi_common::{clock, tasks};

use self::reconcile::CronJobs;
use crate::owner::controller_of;
use crate::{Context, refused};

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    let to = queue.clone();
    caches.of::<CronJob>().subscribe(move |change| on_cron_job(change, &to));
    let to = queue.clone();
    caches.of::<Job>().subscribe(move |change| {
        let job = change.latest();
        if let Some(owner) = controller_of(&job.metadata).filter(|one| one.kind == "CronJob") {
            to.add(Key::new(Key::of(&**job).namespace, owner.name.clone()));
        }
    });
    let (to, all) = (queue.clone(), caches.of::<CronJob>());
    tasks::spawn_until("cronjob-clock", context.term.clone(), async move {
        loop {
            clock_jump(clock::wall_ms).await;
            for cron in all.all() {
                to.add(Key::of(&*cron));
            }
        }
    });
    let controller = Arc::new(CronJobs {
        client: context.client.clone(),
        cache: caches.of::<CronJob>(),
        jobs: caches.of::<Job>(),
        events: context.recorder("cronjob-controller"),
    });
    caches.resync::<CronJob>(&queue);
    refused::spawn(context, caches, controller, queue);
}

fn on_cron_job(change: &ObjectChange<CronJob>, queue: &WorkQueue<Key>) {
    let latest = change.latest();
    let times = |cron: &Arc<CronJob>| (cron.spec.schedule.clone(), cron.spec.time_zone.clone());
    let is_rescheduled = change
        .old
        .as_ref()
        .zip(change.new.as_ref())
        .is_some_and(|(old, new)| times(old) != times(new));
    let next = if is_rescheduled { plan::schedule_of(latest).ok() } else { None };
    match next.and_then(|schedule| plan::until_next_schedule(&schedule, now(), now())) {
        Some(wait) => queue.add_after(Key::of(&**latest), wait),
        None => queue.add(Key::of(&**latest)),
    }
}

/// Resolves when the wall clock was set or the machine was suspended. Waits for the next start run on
/// the monotonic clock and are wrong from then on.
async fn clock_jump(wall_ms: impl Fn() -> u64) {
    const PERIOD: Duration = Duration::from_secs(10);
    const TOLERANCE_MS: u64 = 2_000;
    let (wall, start) = (wall_ms(), clock::now());
    while wall_ms().abs_diff(wall + start.elapsed().as_millis() as u64) < TOLERANCE_MS {
        tokio::time::sleep(PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_jump_of_the_clock_is_noticed_in_either_direction() {
        for after in [0, 7_200_000] {
            let start = clock::now();
            clock_jump(|| {
                let passed = start.elapsed().as_millis() as u64;
                passed + if passed < 95_000 { 3_600_000 } else { after }
            })
            .await;
            assert_eq!(start.elapsed().as_secs(), 100);
        }
    }
}
