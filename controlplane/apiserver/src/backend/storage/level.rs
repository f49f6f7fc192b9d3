//! The API level of the data in a store: the version of Kubernetes that all its API servers can read.

use kijabi_kinds::catalogue::KINDS;
use kijabi_kinds::kind::Kind;
use kijabi_model::version::{GIT_VERSION, Level};
use serde_json::{Value, json};

use super::{Cas, Client, Key, KeyRange, Record, Revision, StoreError, encode, key};

/// `kijabi upgrade --finish` writes it, too.
const KEY: &str = "/kijabi/level";
/// The key for one of several clusters in a store, under its `--etcd-prefix`.
const PREFIXED_KEY: &str = "/registry/kijabi/level";
/// Keys that kube-apiserver creates from a version on, newest first.
const MARKS: [(Level, &str); 1] =
    [(Level::new(37), "/registry/apiregistration.k8s.io/apiservices/v1.storagemigration.k8s.io")];
/// A key that only Kijabi creates.
const OWN_MARK: &str = "/registry/clusterroles/kijabi:metrics-reader";

impl Client {
    /// The level that is served; the oldest until it is known.
    pub(crate) fn level(&self) -> Level {
        self.known_level
            .borrow()
            .map_or(Level::OLDEST, |it| it.clamp(Level::OLDEST, Level::CURRENT))
    }

    fn level_key(&self) -> Key {
        Key::plain(if self.root.is_some() { PREFIXED_KEY } else { KEY })
    }

    /// The stored level, if any.
    pub(crate) async fn read_level(&self) -> Result<Option<Level>, StoreError> {
        self.get(&self.level_key()).await?.0.as_ref().map(level_of).transpose()
    }

    /// The level for a server that starts. It is stored if the cluster is new or `asked` is higher.
    pub(crate) async fn settle_level(
        &self,
        asked: Option<Level>,
        is_new: bool,
    ) -> Result<Level, StoreError> {
        let key = self.level_key();
        let (mut record, mut implied) = (None, None);
        if !is_new {
            record = self.get(&key).await?.0;
        }
        if !is_new && record.is_none() {
            implied = self.implied_level().await?;
            // A server that has founded the cluster meanwhile wrote the level before any object.
            record = self.get(&key).await?.0;
        }
        loop {
            let stored = record.as_ref().map(level_of).transpose()?;
            let level = stored.or(implied).max(asked).unwrap_or(Level::CURRENT);
            if stored == Some(level)
                || stored.is_none() && implied.is_some() && level == Level::OLDEST
            {
                return Ok(level);
            }
            let version = if level == Level::CURRENT {
                GIT_VERSION.to_owned()
            } else {
                format!("v{level}.0")
            };
            let value = json!({"kijabi": env!("CARGO_PKG_VERSION"), "kubernetes": version});
            let expected = record.map_or(Revision(0), |it| it.revision);
            match self.replace(&key, expected, value.to_string().into_bytes(), 0).await? {
                Cas::Done(_) => return Ok(level),
                Cas::Changed(there) => record = there,
            }
        }
    }

    /// Infers the level from the data. `None` for an empty cluster.
    async fn implied_level(&self) -> Result<Option<Level>, StoreError> {
        let namespaces = KeyRange::resource("namespaces", "")?;
        if self.page(&namespaces, namespaces.start(), 1, None).await?.records.is_empty() {
            return Ok(None);
        }
        if self.get(&Key::plain(OWN_MARK)).await?.0.is_none() {
            for (level, mark) in MARKS {
                if self.get(&Key::plain(mark)).await?.0.is_some() {
                    return Ok(Some(level));
                }
            }
        }
        Ok(Some(Level::OLDEST))
    }

    /// Gives an object that was stored at a lower level the defaults of this one.
    pub(super) fn with_new_defaults(&self, mut record: Record) -> Record {
        if let Some(prefix) = Kind::WITH_NEW_DEFAULTS.iter().find(|it| key::is_of(&record.key, it))
            && let Some(kind) = KINDS.iter().find(|kind| kind.storage_prefix == *prefix)
            && let Ok(stored) = record.object()
        {
            let mut object = stored.clone();
            kind.default_at(&mut object, self.level());
            if object != stored {
                (record.value, record.is_stale) = (encode(&object).into(), true);
            }
        }
        record
    }
}

fn level_of(record: &Record) -> Result<Level, StoreError> {
    let value: Value = serde_json::from_slice(&record.value).unwrap_or_default();
    value["kubernetes"].as_str().and_then(Level::parse).ok_or_else(|| StoreError::Corrupt {
        key: String::from_utf8_lossy(&record.key).into_owned(),
        why: "it names no version of Kubernetes".into(),
    })
}
