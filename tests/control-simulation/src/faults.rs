//! Generates a seed's faults. Each ends by itself.

use std::sync::Arc;
use std::time::Duration;

use kijabi_common::tasks;
use kijabi_faults::schedule::Link;
use kijabi_simulation::kernel::with;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::link::{Effect, LATE_MAX, OF_WATCHES, OF_WRITES, Trouble};
use crate::machine::{MACHINES, Role, name_of, now};

#[derive(Clone, Copy, Debug)]
enum Outage {
    Crash,
    Pause,
    /// Of an API server: what it sends to the store takes so many milliseconds.
    SlowRequests(u64),
    /// The same for what it receives, so its caches lag.
    SlowReplies(u64),
}

/// Causes faults until `end`, most of them for `resources`, and returns their number once all are over.
pub(crate) async fn run(
    cluster: &Arc<Cluster>,
    resources: &[String],
    mut random: StdRng,
    end: Duration,
) -> usize {
    let (mut count, mut outages) = (0, Vec::new());
    // A restart repairs much, so half of the seeds have none.
    let outage_percent = [0, 35][random.random_range(0..2)];
    for (role, resource) in resources.iter().map(|it| target(it)) {
        // Flaky Leases would leave the cluster without leaders.
        if resource != "leases" && random.random_ratio(2, 3) {
            let (resource, effect) = (resource.to_owned(), Effect::Flaky);
            cluster.troubles.lock().push(Trouble { role, resource, effect, until: end });
            count += 1;
        }
    }
    loop {
        sleep(Duration::from_millis(random.random_range(0..12_000))).await;
        if now() >= end {
            break;
        }
        count += 1;
        let most = [3_000, 12_000, 40_000][random.random_range(0..3)];
        let span = Duration::from_millis(random.random_range(most / 3..most));
        if random.random_ratio(outage_percent, 100) {
            let (machine, outage) = draw_outage(cluster, &mut random);
            outages.push(tasks::spawn("outage", suffer(cluster.clone(), machine, outage, span)));
            continue;
        }
        if random.random_ratio(1, 10) {
            tracing::info!("fault: the webhooks fail for {span:?}");
            *cluster.webhooks_fail_until.lock() = end.min(now() + span);
        }
        let resource = resources.choose(&mut random).expect("a theme names resources");
        let (role, resource) = target(resource);
        let effects = [OF_WATCHES.choose(&mut random), OF_WRITES.choose(&mut random)];
        let chosen = [0..1, 1..2, 0..2][random.random_range(0..3)].clone();
        for &&effect in effects[chosen].iter().flatten() {
            let trouble =
                Trouble { role, resource: resource.to_owned(), effect, until: now() + span };
            tracing::info!("fault: {trouble:?}");
            cluster.troubles.lock().push(trouble);
        }
    }
    futures::future::join_all(outages).await;
    let last = cluster.troubles.lock().iter().map(|it| it.until).max().unwrap_or_default();
    sleep(last.saturating_sub(now()) + LATE_MAX).await;
    count
}

fn target(resource: &str) -> (Role, &str) {
    match resource.split_once('/') {
        Some(("scheduler", resource)) => (Role::Scheduler, resource),
        Some(("node", resource)) => (Role::Node, resource),
        _ => (Role::Manager, resource),
    }
}

fn draw_outage(cluster: &Cluster, random: &mut StdRng) -> (usize, Outage) {
    let roles = [
        Role::Store,
        Role::Api,
        Role::Api,
        Role::Api,
        Role::Manager,
        Role::Manager,
        Role::Scheduler,
        Role::Node,
    ];
    let role = roles[random.random_range(0..roles.len())];
    let delay = random.random_range(50..1_500);
    let all =
        [Outage::Crash, Outage::Pause, Outage::SlowRequests(delay), Outage::SlowReplies(delay)];
    let outage = all[random.random_range(0..if role == Role::Api { 4 } else { 2 })];
    let any = random.random_range(cluster.machines(role));
    (cluster.leader(role).unwrap_or(any), outage)
}

async fn suffer(cluster: Arc<Cluster>, machine: usize, outage: Outage, span: Duration) {
    tracing::info!("fault: {outage:?} of {} for {span:?}", name_of(machine));
    if machine < cluster.machines(Role::Api).end {
        cluster.world.lock().rules.limits.commits_are_slow_for(span);
    }
    let set = |is_on: bool| match outage {
        Outage::Crash if is_on => cluster.kill(machine),
        Outage::Crash => cluster.launch(machine),
        Outage::Pause => cluster.pause(machine, is_on),
        Outage::SlowRequests(ms) => {
            cluster.machines(Role::Store).for_each(|it| slow(machine, it, is_on.then_some(ms)));
        }
        Outage::SlowReplies(ms) => {
            cluster.machines(Role::Store).for_each(|it| slow(it, machine, is_on.then_some(ms)));
        }
    };
    set(true);
    sleep(span).await;
    set(false);
}

fn slow(from: usize, to: usize, delay: Option<u64>) {
    with(|kernel| {
        let links = &mut kernel.machines[from].faults.links;
        links.resize(MACHINES, Link::default());
        links[to] =
            delay.map(|delay_ms| Link::Slow { delay_ms, loss_percent: 0 }).unwrap_or_default();
    });
}
