//! Which API level this server serves. It follows the store's, which rises while the server runs.

use std::sync::Arc;
use std::time::Duration;

use kijabi_kinds::catalogue::{Catalogue, KINDS};
use kijabi_kinds::kind::{Kind, KindRef};
use kijabi_model::version::Level;

use super::{PROBE_PERIOD, Registry};
use crate::backend::storage::StoreError;
use crate::base::status::ApiError;

/// Poll intervals: while the level can rise, and once only a restore could change it.
const POLL: Duration = Duration::from_secs(1);
const SETTLED_POLL: Duration = Duration::from_secs(30);
/// How long a request waits for the first read.
const WAIT_MAX: Duration = Duration::from_secs(3);

impl Registry {
    /// [`Registry::run`] at the store's level. `asked` raises that, and is the highest one served.
    pub(crate) fn run_at(self: &Arc<Self>, asked: Option<Level>) {
        self.client.known_level.send_replace(None);
        self.level_max.get_or_init(|| asked.unwrap_or(Level::CURRENT));
        let own = self.clone();
        self.run_after(move |is_new| {
            let own = own.clone();
            async move { own.first_level(asked, is_new).await }
        });
        let own = self.clone();
        self.owner.spawn_until("api-level", &self.shutdown, move || own.clone().follow_level());
    }

    async fn first_level(&self, asked: Option<Level>, is_new: bool) {
        let mut failures = 0_u64;
        let level = loop {
            match self.client.settle_level(asked, is_new).await {
                Ok(level) => break level,
                Err(StoreError::Other(error)) if error.contains("permission denied") => {
                    tracing::warn!(error, "the API level cannot be kept in the store");
                    break asked.unwrap_or(Level::OLDEST);
                }
                Err(error) if failures % 50 == 10 => {
                    tracing::warn!(%error, "cannot read the API level");
                }
                Err(_) => {}
            }
            failures += 1;
            tokio::time::sleep(PROBE_PERIOD).await;
        };
        if level < Level::CURRENT && asked.is_none() {
            tracing::warn!(
                "serving the API of {level} until `kijabi upgrade --finish`, or --emulated-version={}, gives up the way back",
                Level::CURRENT
            );
        }
        self.set_level(level);
    }

    async fn follow_level(self: Arc<Self>) {
        let _ = self.client.known_level.subscribe().wait_for(Option::is_some).await;
        loop {
            let can_rise = self.level_max.get().is_some_and(|max| self.client.level() < *max);
            tokio::time::sleep(if can_rise { POLL } else { SETTLED_POLL }).await;
            self.refresh_level().await;
        }
    }

    /// Reads the level now. It stays as it is if the store does not answer.
    pub(crate) async fn refresh_level(&self) {
        // Serialized, so that a stale response cannot overwrite a newer one.
        let _turn = self.reading_level.lock().await;
        match self.client.read_level().await {
            Ok(Some(level)) => self.set_level(level),
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, "cannot read the API level"),
        }
    }

    fn set_level(&self, stored: Level) {
        let max = self.level_max.get().filter(|_| stored <= Level::CURRENT);
        let level = max.map_or(stored, |max| stored.min(*max));
        let disabled = self.disabled.write();
        if *self.client.known_level.borrow() == Some(level) {
            return;
        }
        let before = self.catalogue();
        let custom = before.kinds().iter().filter_map(|kind| match kind {
            KindRef::Custom(kind) => Some(kind.clone()),
            KindRef::BuiltIn(_) => None,
        });
        *self.catalogue.write() = catalogue_at(level, &disabled, custom.collect());
        self.client.known_level.send_replace(Some(level));
        self.served.send_if_modified(|times| *times > 0);
        tracing::info!(%level, "the API level is set");
    }

    /// [`Registry::check_level`], after a short wait if the server has just started.
    pub(crate) async fn wait_for_level(&self) -> Result<(), ApiError> {
        if self.client.known_level.borrow().is_none() {
            let mut known = self.client.known_level.subscribe();
            let _ = Box::pin(tokio::time::timeout(WAIT_MAX, known.wait_for(Option::is_some))).await;
        }
        self.check_level()
    }

    /// An error unless this program can serve the store's data.
    pub(crate) fn check_level(&self) -> Result<(), ApiError> {
        match *self.client.known_level.borrow() {
            None => Err(ApiError::starting()),
            Some(level) if level > Level::CURRENT => Err(ApiError::service_unavailable(format!(
                "the cluster's API level is {level}, and this server knows only {}: upgrade it",
                Level::CURRENT
            ))),
            Some(_) => Ok(()),
        }
    }
}

pub(super) fn catalogue_at(
    level: Level,
    disabled: &[&'static Kind],
    custom: Vec<Arc<Kind>>,
) -> Arc<Catalogue> {
    let later = KINDS.iter().filter(|kind| !kind.exists_at(level));
    let absent: Vec<_> = later.chain(disabled.iter().copied()).collect();
    Arc::new(Catalogue::without(&absent, custom))
}
