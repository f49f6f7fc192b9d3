//! `kijabi backup`: snapshots of a store, and backups of a whole cluster.

use std::path::PathBuf;

use kijabi_bucket::Location;
use kijabi_lifecycle::backup::{self, Description};
use kijabi_store::backup as store;
use kijabi_store::backup::flags::Status;
use kijabi_store::backup::print::print;

use crate::cli::backup::Backup;
use crate::cli::usual_data_dir;
use crate::operate;
use crate::process::component;

/// The file with which a control plane machine opens its cluster's copies.
pub(super) fn secrets() -> PathBuf {
    backup::secrets::file(&usual_data_dir())
}

fn show(backup: Description, args: &Status) -> anyhow::Result<()> {
    let json = serde_json::to_value(&backup)?;
    let row = vec![backup.time, backup.node_name, backup.kijabi];
    print(&["TIME", "NODE", "VERSION"], &[row], &json, args.output.write_out)
}

/// Verifies a cluster's backup in a bucket, whose name looks like that of an archive.
fn in_bucket(args: &Status) -> anyhow::Result<Option<Description>> {
    let place = args.file.to_str().and_then(|it| it.parse::<Location>().ok());
    let Some(place @ Location::Object { .. }) = place else { return Ok(None) };
    let (work_dir, mut found) = (store::archive::work_dir(), None);
    component::run(|stop| async {
        let (stop, keys) = (stop, &args.identities);
        tokio::select! {
            verified = backup::verify_object(&place, keys, &work_dir) => found = verified?,
            () = stop.wait() => anyhow::bail!("interrupted"),
        }
        Ok(())
    })?;
    Ok(found)
}

/// Runs `kijabi backup`.
pub(super) fn run(mut command: Backup) -> anyhow::Result<()> {
    match &mut command {
        Backup::Status(args) => args.identities.secrets = Some(secrets()),
        Backup::Restore(args) => args.identities.secrets = Some(secrets()),
        Backup::Deletions(args) => args.identities.secrets = Some(secrets()),
        Backup::Drop(args) => args.identities.secrets = Some(secrets()),
        _ => {}
    }
    match command {
        Backup::Save(args) => store::save(&args),
        Backup::Status(args) if backup::is_backup(&args.file) => {
            show(backup::verify_with(&args.file, &args.identities.keys()?)?.description, &args)
        }
        Backup::Status(args) => match in_bucket(&args)? {
            Some(backup) => show(backup, &args),
            None => store::status(&args),
        },
        Backup::Restore(args) if backup::is_backup(&args.file) => {
            store::refuse_encrypted(&args.file)?;
            anyhow::bail!(
                "{} is a cluster backup: use `kijabi recover --from-backup` or `kijabi init --from-backup`",
                args.file.display()
            )
        }
        Backup::Restore(args) => store::restore(&args),
        Backup::Archive(args) => store::run_archiver(args),
        Backup::Deletions(args) => store::archive::deletions(&args),
        Backup::Drop(args) => store::archive::drop_timeline(&args),
        Backup::Keygen(args) => store::keygen(&args),
        Backup::Hash(args) => store::hash(args),
        Backup::Cluster(args) => component::run(|stop| {
            backup::backup(&args.data.data_dir, &args.file, &args.backup_recipient, stop)
        }),
        Backup::Drill(args) => component::run(|stop| operate::drill(args, stop)),
        Backup::Unschedule(args) => component::run(|_| backup::shared::unschedule(&args.data_dir)),
    }
}
