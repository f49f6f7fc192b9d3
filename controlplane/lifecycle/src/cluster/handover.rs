//! The cluster's settings for a machine that has no store yet: one that joins, or restores a backup.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::machine::applied::{Applied, Document};
use crate::machine::configuration::Configuration;
use crate::machine::settings::Settings;
use crate::machine::table;
use crate::machine::values::{Values, get, items, show};

/// Its name in a backup and in the Secret `kubeadm-certs`.
pub const NAME: &str = "settings.json";

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Handover {
    /// The effective values on the exporting machine, including local edits.
    pub values: Values,
    /// The version that they derive from.
    pub document: Option<Document>,
    /// The names of that machine's own settings.
    pub left_out: Vec<String>,
    /// In a backup, the destination of the schedule, which only its store has in full.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backups_to: Option<String>,
    /// The same for the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archived_to: Option<String>,
}

impl Handover {
    /// Names the settings in which that machine differed from its cluster.
    pub fn warn_of_differences(&self) {
        let Some(cluster) = &self.document else { return };
        for name in cluster.values.keys().chain(self.values.keys()).collect::<BTreeSet<_>>() {
            let (own, usual) = (show(get(&self.values, name)), show(get(&cluster.values, name)));
            if own != usual && name != table::SCHEDULER {
                kijabi_common::terminal::say(format_args!(
                    "[WARNING] {name} is {own} on the machine that has saved the settings, but {usual} for the cluster"
                ));
            }
        }
    }

    pub fn of(data: &Path) -> anyhow::Result<Self> {
        let (data, settings) = Settings::of_machine(data)?;
        let applied = Applied::load(&data);
        // A mistake in another file must not prevent a backup.
        let whole = Configuration::with(&data, settings.clone());
        let saved = whole.unwrap_or_else(|_| Configuration::new(&data, settings)).values();
        let mut all = applied.working(&saved);
        all.extend(applied.cached(&saved));
        let Applied { document, started_with, .. } = applied;
        for (name, then) in started_with.into_iter().flatten() {
            let files = |value| items(value).iter().filter(|it| it.is_object()).count();
            // The file has been deleted since the API server read it.
            if all.get(&name).is_some_and(|now| files(now) == 0 && files(&then) > 0) {
                all.insert(name, then);
            }
        }
        let (values, own): (Values, Values) =
            all.into_iter().partition(|it| table::is_of_cluster(&it.0));
        Ok(Self { values, document, left_out: own.into_keys().collect(), ..Self::default() })
    }
}
