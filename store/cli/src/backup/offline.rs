//! `kijabi export --data-dir`: exports a stopped member, or what is readable of a damaged one.

use std::path::Path;

use anyhow::anyhow;
use kijabi_server::backup;
use kijabi_snapshot::Saved;

pub(super) fn export(data_dir: &Path, wal_dir: Option<&Path>, to: &Path) -> anyhow::Result<Saved> {
    let wal_dir = || wal_dir.map(Path::to_owned);
    let error = match backup::export(data_dir, wal_dir(), to) {
        Ok(saved) => return Ok(saved),
        // The existing file may be the last complete backup.
        Err(error) if to.exists() => {
            let hint = "if the only member is damaged, name a new file to export what is readable";
            return Err(anyhow!("{error} ({hint})"));
        }
        Err(error) => error,
    };
    let salvaged = backup::salvage(data_dir, wal_dir(), to)
        .map_err(|next| anyhow!("{error}; nor can the readable part be exported: {next}"))?;
    let Some(salvaged) = salvaged else { return Err(error.into()) };
    eprintln!(
        "WARNING: this export may be incomplete and has no history, because the member is damaged: {error}"
    );
    for key in &salvaged.lost_keys {
        eprintln!("lost key: {}", key.escape_ascii());
    }
    for revisions in &salvaged.lost_revisions {
        let (first, last) = (revisions.start(), revisions.end());
        eprintln!(
            "lost revisions: {first} to {last}; a key that they changed may be missing, older, or not deleted"
        );
    }
    for (key, end) in &salvaged.uncertain {
        let to = if end.is_empty() { "" } else { " to " };
        eprintln!(
            "uncertain key, written on a condition that lost data decided: {}{to}{}",
            key.escape_ascii(),
            end.escape_ascii()
        );
    }
    if let Some(why) = &salvaged.log_error {
        eprintln!("lost revisions: any after {}: {why}", salvaged.last_revision);
    }
    Ok(salvaged.saved)
}
