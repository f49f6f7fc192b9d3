//! `kijabi backup`: snapshots of a store, and backups of a whole cluster.

use kijabi_lifecycle::backup;
use kijabi_store::backup as store;
use kijabi_store::backup::print::print;

use crate::cli::backup::Backup;
use crate::operate;
use crate::process::component;

/// Runs `kijabi backup`.
pub(super) fn run(command: Backup) -> anyhow::Result<()> {
    match command {
        Backup::Save(args) => store::save(&args),
        Backup::Status(args) if backup::is_backup(&args.file) => {
            let backup = backup::verify(&args.file)?.description;
            let json = serde_json::to_value(&backup)?;
            let row = vec![backup.time, backup.node_name, backup.kijabi];
            print(&["TIME", "NODE", "VERSION"], &[row], &json, args.output.write_out)
        }
        Backup::Status(args) => store::status(&args),
        Backup::Restore(args) if backup::is_backup(&args.file) => anyhow::bail!(
            "{} is a cluster backup: use `kijabi recover --from-backup` or `kijabi init --from-backup`",
            args.file.display()
        ),
        Backup::Restore(args) => store::restore(&args),
        Backup::Archive(args) => store::run_archiver(args),
        Backup::Deletions(args) => store::archive::deletions(&args),
        Backup::Drop(args) => store::archive::drop_timeline(&args),
        Backup::Hash(args) => store::hash(args),
        Backup::Cluster(args) => {
            component::run(|stop| backup::backup(&args.data.data_dir, &args.file, stop))
        }
        Backup::Drill(args) => component::run(|stop| operate::drill(args, stop)),
        Backup::Unschedule(args) => component::run(|_| backup::shared::unschedule(&args.data_dir)),
    }
}
