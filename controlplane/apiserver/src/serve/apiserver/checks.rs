//! The checks behind `/livez` and `/readyz`, under kube-apiserver's names.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use kijabi_common::tasks::Shutdown;

use crate::Config;
use crate::backend::registry::Registry;
use crate::endpoints::health::{Check, Health, KMS_PROVIDERS};

type Outcome = BoxFuture<'static, Result<(), String>>;

pub(super) fn health(
    config: &Config,
    registry: &Arc<Registry>,
    bootstrapped: &Arc<AtomicBool>,
    definitions: &Arc<AtomicBool>,
    shutdown: &Shutdown,
) -> Health {
    fn check<F>(name: &'static str, live: bool, run: F) -> Check
    where
        F: Fn() -> Outcome + Send + Sync + 'static,
    {
        Check { name, live, run: Box::new(run) }
    }
    let store = registry.clone();
    let etcd = move || -> Outcome {
        let client = store.client().clone();
        Box::pin(async move { client.check_health().await.map_err(|error| error.to_string()) })
    };
    let caches = registry.clone();
    let synced = move || -> Outcome {
        let missing = caches.unready();
        let outcome =
            if missing.is_empty() { Ok(()) } else { Err(format!("not filled: {missing:?}")) };
        let outcome = outcome.and_then(|()| caches.check_level().map_err(|it| it.to_string()));
        Box::pin(std::future::ready(outcome))
    };
    let is_done = |done: &Arc<AtomicBool>| {
        let done = done.clone();
        move || -> Outcome {
            let done = done.load(Ordering::Relaxed);
            let outcome = if done { Ok(()) } else { Err("not yet".to_owned()) };
            Box::pin(std::future::ready(outcome))
        }
    };
    let (system, definitions) = (is_done(bootstrapped), is_done(definitions));
    let stopping = shutdown.clone();
    let not_stopping = move || -> Outcome {
        let outcome =
            if stopping.is_triggered() { Err("shutting down".to_owned()) } else { Ok(()) };
        Box::pin(std::future::ready(outcome))
    };
    let owner = registry.owner();
    let running = move || -> Outcome { Box::pin(std::future::ready(owner.check())) };
    let mut checks = vec![check("etcd", true, etcd.clone()), check("etcd-readiness", false, etcd)];
    if let Some(encryption) = registry.client().encryption()
        && (config.encryption_provider_config_reloads || encryption.has_plugins())
    {
        let plugins =
            move || -> Outcome { Box::pin(std::future::ready(encryption.check_plugins())) };
        checks.push(check(KMS_PROVIDERS, false, plugins));
    }
    checks.extend([
        check("informer-sync", false, synced),
        check("poststarthook/bootstrap-controller", true, system.clone()),
        check("poststarthook/rbac/bootstrap-roles", false, system.clone()),
        check("poststarthook/crd-informer-synced", false, definitions),
        check("poststarthook/scheduling/bootstrap-system-priority-classes", true, system.clone()),
        check("poststarthook/start-system-namespaces-controller", true, system),
        check("tasks", true, running),
        check("shutdown", false, not_stopping),
    ]);
    Health::new(checks)
}
