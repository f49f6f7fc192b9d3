//! One seed: start, actions and faults, progress, convergence, and a restart that must change nothing.

use std::hash::Hasher as _;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kijabi_common::tasks;
use kijabi_faults::generator;
use kijabi_simulation::kernel::with;
use kijabi_simulation::verdict::{fail, finish};
use rand::RngExt as _;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::api::{Api, request};
use crate::cluster::Cluster;
use crate::machine::{MACHINES, Role, now};
use crate::rules::{ensure, goals};
use crate::users::{User, themes};
use crate::{audit, driver, faults, webhooks, world};

/// Longer than any backoff.
const QUIET: Duration = Duration::from_secs(65);
/// Longer than the wait for a lost node's volumes. The periodic resync, which would hide a missed
/// change, comes later.
const CONVERGENCE_MAX: Duration = Duration::from_secs(450);
const START_MAX: Duration = Duration::from_secs(60);
const AFTER_RESTART: Duration = Duration::from_secs(10);

/// Runs in the current directory, prints the verdict and exits.
pub(crate) fn run(seed: u64, seconds: u64) -> ! {
    let _ = kijabi_net::tls::provider().install_default();
    kijabi_simulation::boot(seed, MACHINES);
    // A new thread, because this one has drawn real randomness for its hash tables.
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(Box::pin(simulate(seed, Duration::from_secs(seconds))))
    });
    finish(true, &thread.join().expect("a panic ends the process"))
}

async fn simulate(seed: u64, span: Duration) -> String {
    let mut random = generator(seed, 20);
    let members = if random.random_ratio(1, 10) { 3 } else { 1 };
    let cluster = Cluster::new(members, if random.random_ratio(1, 5) { 3 } else { 2 });
    let api = start(&cluster).await;
    // Consecutive seeds cover all themes. With one or two at a time, faults meet what users do.
    let mut all = themes();
    let neighbour = all.pop().filter(|_| random.random::<bool>());
    let mut themes = vec![all.remove((seed % all.len() as u64) as usize)];
    if random.random_ratio(1, 4) {
        themes.push(all.remove(random.random_range(0..all.len())));
    }
    let is_stamped = random.random_ratio(1, 4);
    for theme in themes.iter_mut().filter(|_| is_stamped) {
        theme.fixtures.push(webhooks::stamping(&theme.resources));
    }
    let title = themes.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(" and ");
    let resources: Vec<_> = themes.iter().flat_map(|it| it.resources.clone()).collect();
    let user = |(theme, purpose)| User {
        cluster: cluster.clone(),
        api: api.clone(),
        theme,
        random: generator(seed, purpose),
        writes: Vec::new(),
    };
    let mut users: Vec<_> = themes.into_iter().zip(21..).map(user).collect();
    let mut neighbour = neighbour.map(|theme| user((theme, 30)));
    for user in &mut users {
        user.play_runner().await;
    }
    let end = now() + span;
    let own = async {
        let counts = tokio::join!(
            join_all(users.iter_mut().map(|user| user.run(end))),
            faults::run(&cluster, &resources, random, end),
            audit::run(&cluster, &api, end),
        );
        progress(&cluster, &mut users).await;
        counts
    };
    let beside = async {
        let Some(user) = &mut neighbour else { return std::future::pending().await };
        sleep(span).await;
        user.run(Duration::MAX).await
    };
    let (actions, faults, readings) = tokio::select! {
        biased;
        counts = own => counts,
        _ = beside => unreachable!("the neighbour never stops"),
    };
    converge(&cluster, &mut users).await;
    // A new leader tries once more to undo the stamps.
    if !is_stamped {
        restart(&cluster, &api).await;
    }
    let world = cluster.world.lock();
    for write in users.iter().chain(&neighbour).flat_map(|it| &it.writes) {
        write.check(&world.history);
    }
    for reading in &readings {
        reading.check(&world.history);
    }
    let (actions, trace) = (actions.iter().sum::<usize>(), with(|kernel| kernel.trace.finish()));
    format!(
        "{title}, {} s, {actions} actions, {faults} faults, {} lists, {} full quotas, {} revisions, trace {trace:016x}",
        now().as_secs(),
        readings.len(),
        world.rules.quotas.fills,
        world.revision
    )
}

async fn wait_for(cluster: &Cluster, what: &str, is_done: impl AsyncFn() -> bool) {
    let deadline = now() + START_MAX;
    while !is_done().await {
        cluster.check_processes();
        ensure!(now() < deadline, "LIVE", "waited in vain for {what}");
        sleep(Duration::from_millis(500)).await;
    }
}

async fn start(cluster: &Arc<Cluster>) -> Api {
    cluster.machines(Role::Store).for_each(|it| cluster.launch(it));
    wait_for(cluster, "the store", async || {
        kijabi_faults::client::leader(&cluster.endpoints()).await.is_some()
    })
    .await;
    tasks::spawn("world", world::follow(cluster.world.clone(), cluster.endpoints()));
    let api = Api(cluster.clients("user", Some("system:masters")).await);
    for (machine, client) in cluster.machines(Role::Api).zip(&api.0) {
        cluster.launch(machine);
        let is_ready =
            async || client.request_text(request("GET", "/readyz", &Value::Null)).await.is_ok();
        wait_for(cluster, "an API server", is_ready).await;
    }
    for role in [Role::Manager, Role::Scheduler, Role::Node] {
        cluster.machines(role).for_each(|it| cluster.launch(it));
    }
    wait_for(cluster, "the nodes", async || {
        goals::unmet(&cluster.world.lock().objects, None).is_empty()
    })
    .await;
    tasks::spawn("webhooks", webhooks::serve(cluster.clone()));
    tasks::spawn("driver", driver::run(cluster.clone(), api.clone()));
    api
}

/// The users' goals are reached while their neighbour goes on.
async fn progress(cluster: &Cluster, users: &mut [User]) {
    tracing::info!("the faults are over");
    let began = now();
    // The candidates' polls would be much of the rest of the seed's cost.
    for role in [Role::Manager, Role::Scheduler] {
        if let Some(leader) = cluster.leader(role) {
            cluster.machines(role).filter(|it| *it != leader).for_each(|it| cluster.kill(it));
        }
    }
    loop {
        for user in &mut *users {
            user.tidy().await;
        }
        sleep(Duration::from_secs(2)).await;
        let unmet = goals::unmet(&cluster.world.lock().objects, Some("neighbours"));
        if unmet.is_empty() {
            return;
        }
        ensure!(now() < began + CONVERGENCE_MAX, "PROGRESS", "{}", unmet.join("; "));
    }
}

/// Without any user, the cluster comes to rest at its goals.
async fn converge(cluster: &Cluster, users: &mut [User]) {
    let began = now();
    loop {
        for user in &mut *users {
            user.tidy().await;
        }
        sleep(Duration::from_secs(5)).await;
        let world = cluster.world.lock();
        let last = world.history.last().expect("the cluster has objects");
        let (is_quiet, is_late) =
            (now() > last.at.max(began) + QUIET, now() > began + CONVERGENCE_MAX);
        if is_quiet || is_late {
            let unmet = goals::unmet(&world.objects, None);
            if is_quiet && unmet.is_empty() {
                return;
            }
            ensure!(!is_late || unmet.is_empty(), "CONVERGE", "{}", unmet.join("; "));
            ensure!(
                last.at < began + CONVERGENCE_MAX,
                "CONVERGE",
                "{} keeps changing",
                last.object()
            );
        }
    }
}

async fn restart(cluster: &Arc<Cluster>, api: &Api) {
    tracing::info!("the controllers and the scheduler restart");
    let (before, leaders) = {
        let world = cluster.world.lock();
        (world.history.len(), world.leaders())
    };
    for (role, lease) in
        [(Role::Manager, "kube-controller-manager"), (Role::Scheduler, "kube-scheduler")]
    {
        cluster.machines(role).for_each(|it| cluster.kill(it));
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{lease}");
        api.attempt("PATCH", &path, &json!({"spec": {"leaseDurationSeconds": 1}})).await;
        cluster.launch(cluster.machines(role).start);
    }
    let are_new = async || cluster.world.lock().leaders().iter().all(|it| !leaders.contains(it));
    wait_for(cluster, "new leaders", are_new).await;
    sleep(AFTER_RESTART).await;
    let world = cluster.world.lock();
    if let Some(change) = world.history[before..].iter().find(|it| !it.is_only_a_message()) {
        fail(
            "RESTART",
            &format!("{} has changed at revision {}", change.object(), change.revision),
        );
    }
}
