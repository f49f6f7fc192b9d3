//! Restores a backup on a new machine or in place. Nothing outside the staging directory changes
//! until its objects are known to be readable.

use std::collections::BTreeMap;
use std::path::Path;

use super::{UNPACKED, history, original, readable, restore_in, staging};
use crate::machine::configuration::Configuration;
use crate::machine::{encryption, layout, sealed};
use crate::process::say;

/// A backup's keys, by their names in the PKI directory.
pub(crate) struct Keys(BTreeMap<String, Vec<u8>>);

/// Restores the keys and stages the store of the backup `from`. Call [`super::commit_staged`] once
/// the settings are saved. `ignored` are the names of checks.
///
/// A copy that will run beside the original gets none of its CAs, so that neither trusts the other.
pub(crate) async fn on_new_machine(
    from: &Path,
    all: &Configuration,
    ignored: &[String],
) -> anyhow::Result<()> {
    let (data, pki) = (&all.data, all.data.join(layout::PKI_DIR));
    let files = staging::staged(data, |it| restore_in(it, from, Some(&all.settings)))?;
    let finished = async {
        let managed = files.get(encryption::FILE).cloned();
        readable::check(all, managed.or_else(|| own_file(&pki, encryption::FILE)), ignored).await?;
        history::restore(&staging::staging(data).join(UNPACKED), data)?;
        if !original::is_waived(ignored) {
            return sealed::write_files(&pki, &files);
        }
        say(format_args!(
            "[restore] this copy gets new CAs: the original's nodes and kubeconfigs do not work with it"
        ));
        let kept = ["sa.key", "sa.pub", encryption::FILE].map(|name| files.get_key_value(name));
        kept.into_iter().flatten().try_for_each(|(name, text)| sealed::write_file(&pki, name, text))
    };
    finished.await.inspect_err(|_| staging::discard(data))
}

/// Stages a backup of this machine's cluster, which may still run. [`Keys::restore`] and
/// [`super::replace_store`] finish it.
pub(crate) async fn stage_in_place(
    from: &Path,
    all: &Configuration,
    ignored: &[String],
) -> anyhow::Result<Keys> {
    let data = &all.data;
    let keys = Keys(staging::beside(data, |it| restore_in(it, from, Some(&all.settings)))?);
    let managed = keys.encryption(&data.join(layout::PKI_DIR));
    readable::check(all, managed, ignored).await.inspect_err(|_| staging::discard(data))?;
    Ok(keys)
}

fn own_file(pki: &Path, name: &str) -> Option<Vec<u8>> {
    std::fs::read(pki.join(name)).ok().filter(|it| !it.is_empty())
}

impl Keys {
    /// The machine's encryption configuration, with the keys that only the backup's has.
    fn encryption(&self, pki: &Path) -> Option<Vec<u8>> {
        let (own, saved) = (own_file(pki, encryption::FILE), self.0.get(encryption::FILE));
        let both = own.as_ref().zip(saved);
        let merged = both.and_then(|(own, saved)| encryption::with_keys_of(own, saved));
        merged.or(own).or_else(|| saved.cloned())
    }

    /// Restores the keys and the history that the stopped machine has lost. Its own may be newer.
    pub(crate) fn restore(mut self, data: &Path) -> anyhow::Result<()> {
        let pki = data.join(layout::PKI_DIR);
        history::restore(&staging::staging(data).join(UNPACKED), data)?;
        if let Some(merged) = self.encryption(&pki)
            && own_file(&pki, encryption::FILE).is_some_and(|own| own != merged)
        {
            kijabi_pki::write_private(&pki.join(encryption::FILE), &merged)?;
        }
        for (name, text) in &mut self.0 {
            if let Some(own) = own_file(&pki, name) {
                *text = own;
            }
        }
        sealed::write_files(&pki, &self.0)
    }
}
