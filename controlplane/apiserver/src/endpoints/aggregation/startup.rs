//! Whether a starting server knows all its APIs: those of definitions and those of APIServices.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use super::{Aggregation, GROUP, PLURAL};
use crate::backend::registry::Registry;
use crate::backend::storage::Revision;
use crate::base::status::ApiError;
use crate::endpoints::discovery::RemoteVersion;

/// How long a request waits for them.
const WAIT_MAX: Duration = Duration::from_secs(3);

impl Aggregation {
    pub(crate) fn is_loaded(&self) -> bool {
        self.0.loaded.initialized()
    }

    /// `false` if they are not known in time.
    pub(crate) async fn wait_loaded(&self) -> bool {
        let loading = self.0.loaded.get_or_try_init(|| self.load());
        matches!(tokio::time::timeout(WAIT_MAX, loading).await, Ok(Ok(())))
    }

    async fn load(&self) -> Result<(), ApiError> {
        let registry = &self.0.registry;
        registry.served().wait_for(|times| *times > 0).await.map_err(ApiError::internal)?;
        let kind = Registry::kind(GROUP, "v1", PLURAL).ok_or_else(ApiError::unknown_resource)?;
        registry.cache(kind)?.wait_fresh(Revision(0)).await?;
        // A server that has not been asked yet is listed as stale, so a dead one delays nobody.
        let remotes = self.0.remotes.by_name.read();
        let mut described = self.0.described.write();
        if described.is_empty() && !remotes.is_empty() {
            let all = remotes.values().map(|it| RemoteVersion::new(&it.spec, json!([]), None));
            let mut all: Vec<_> = all.map(RemoteVersion::stale).collect();
            all.sort_by_key(|one| std::cmp::Reverse(one.priority));
            *described = Arc::new(all);
        }
        Ok(())
    }
}
