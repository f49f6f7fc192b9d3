//! The flags of `kijabi backup`, `import` and `export`, named as in etcdctl and etcdutl.
//!
//! By default a restore bumps the revision and compacts earlier ones; an import keeps revisions.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use kijabi_server::backup::{HashCheck, NewMember};
use kijabi_store_flags::StoreFlags;

use super::machine;

/// The revision bump when it cannot be derived from the clock.
pub(crate) const BUMP: u64 = 1_000_000_000;

#[derive(Debug, Subcommand)]
pub(crate) enum Backup {
    /// Save a snapshot of a running member.
    Save(Save),
    /// Print hash, revision, keys and size of a snapshot, or verify a cluster backup.
    Status(Status),
    /// Create a member of a new cluster from a snapshot.
    Restore(Restore),
    /// Print the hash of the keys of a snapshot, or of running members.
    Hash(Hash),
    /// Back up a whole cluster, on a control plane machine; `kijabi recover --from-backup` and
    /// `kijabi init --from-backup` restore it.
    Cluster(machine::BackupCluster),
    /// Restore a cluster's backup into a temporary copy without a network, and read every object.
    Drill(Drill),
    /// End the cluster's scheduled backups, after the machine that set them has left.
    Unschedule(super::DataDir),
}

#[derive(Args, Debug)]
pub(crate) struct Drill {
    /// The backup: a file or s3://BUCKET/KEY.
    pub(crate) file: crate::machine::backup_location::Location,
    /// Where the copy is made; it needs three times the backup's size.
    #[arg(long, default_value = "/var/tmp", value_name = "DIR")]
    pub(crate) work_dir: PathBuf,
    /// The API server's file of this name, if the cluster keeps it outside pki/.
    #[arg(long, value_name = "FILE")]
    pub(crate) encryption_provider_config: Option<PathBuf>,
    /// Set in the process that has the empty network namespace.
    #[arg(long, hide = true)]
    pub(crate) isolated: bool,
    /// Then run this with the copy's KUBECONFIG, and without a network.
    #[arg(last = true)]
    pub(crate) command: Vec<std::ffi::OsString>,
}

/// How results are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// One line.
    Simple,
    /// A table.
    Table,
    /// JSON.
    Json,
}

#[derive(Args, Debug)]
pub(crate) struct Output {
    /// How to print the result.
    #[arg(short, long, value_enum, default_value = "simple")]
    pub(crate) write_out: Format,
}

/// Which members to ask, and as whom.
#[derive(Args, Debug)]
#[command(mut_arg("dial_timeout", |it| it.default_value("10s")))]
pub(crate) struct Connection {
    #[command(flatten)]
    pub(crate) flags: StoreFlags,
}

#[derive(Args, Debug)]
pub(crate) struct Save {
    /// File to write.
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Args, Debug)]
pub(crate) struct Status {
    /// Snapshot file.
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) output: Output,
}

/// The member to make.
#[derive(Args, Debug)]
pub(crate) struct Target {
    /// Name of the new member.
    #[arg(long, default_value = "default")]
    pub(crate) name: String,
    /// All members of the new cluster, as name=url[,name=url…].
    #[arg(long)]
    pub(crate) initial_cluster: Option<String>,
    /// Token from which the cluster id is derived; use a new one for each cluster.
    #[arg(long, default_value = "etcd-cluster")]
    pub(crate) initial_cluster_token: String,
    /// Peer URLs that the new member advertises.
    #[arg(long, default_value = "http://localhost:2380")]
    pub(crate) initial_advertise_peer_urls: String,
    /// Data directory to create; must be missing or empty.
    #[arg(long)]
    pub(crate) data_dir: Option<PathBuf>,
    /// Directory of its log, if not in the data directory; must be missing.
    #[arg(long)]
    pub(crate) wal_dir: Option<PathBuf>,
    /// Take a file whose hash is missing or wrong, such as a copied database.
    #[arg(long)]
    pub(crate) skip_hash_check: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Restore {
    /// Snapshot file.
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) target: Target,
    /// How much to raise the revision, so that clients never see one twice; 0 keeps it. [default: up
    /// to 100 for each millisecond since 2025; for several members, 1000000000]
    #[arg(long)]
    pub(crate) bump_revision: Option<u64>,
    /// Compact everything before the raised revision, so that no watch goes on from before;
    /// `--mark-compacted=false` keeps the history. [default: true if the revision is raised]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) mark_compacted: Option<bool>,
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Args, Debug)]
pub(crate) struct Hash {
    /// Snapshot file; without it, running members are asked.
    pub(crate) file: Option<PathBuf>,
    /// Revision to hash at; 0 is the current one.
    #[arg(long, default_value_t = 0)]
    pub(crate) rev: i64,
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Args, Debug)]
pub(crate) struct Import {
    /// Snapshot file, or data directory of a stopped member of etcd.
    pub(crate) source: PathBuf,
    /// Directory of that member's log, if not in its data directory.
    #[arg(long)]
    pub(crate) source_wal_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) target: Target,
    /// How much to raise the revision.
    #[arg(long, default_value_t = 0)]
    pub(crate) bump_revision: u64,
    /// Compact everything before the raised revision. [default: true if the revision is raised]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) mark_compacted: Option<bool>,
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Args, Debug)]
pub(crate) struct Export {
    /// File to write.
    pub(crate) file: PathBuf,
    /// Data directory of a stopped member; without it, a running one is asked.
    #[arg(long)]
    pub(crate) data_dir: Option<PathBuf>,
    /// Directory of its log, if not in the data directory.
    #[arg(long, requires = "data_dir")]
    pub(crate) wal_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
}

impl Target {
    /// How to verify the snapshot's hash.
    pub(crate) fn check(&self) -> HashCheck {
        if self.skip_hash_check { HashCheck::Skipped } else { HashCheck::Required }
    }

    /// The member to make, with the revision raised or not.
    pub(crate) fn member(
        &self,
        bump_revision: u64,
        mark_compacted: Option<bool>,
    ) -> anyhow::Result<NewMember> {
        if bump_revision == 0 && mark_compacted == Some(true) {
            anyhow::bail!("--mark-compacted needs --bump-revision > 0");
        }
        let name = self.name.clone();
        let alone = || format!("{name}={}", self.initial_advertise_peer_urls);
        Ok(NewMember {
            initial_cluster: self.initial_cluster.clone().unwrap_or_else(alone),
            initial_cluster_token: self.initial_cluster_token.clone(),
            initial_advertise_peer_urls: self.initial_advertise_peer_urls.clone(),
            data_dir: self.data_dir.clone().unwrap_or_else(|| format!("{name}.etcd").into()),
            wal_dir: self.wal_dir.clone(),
            bump_revision,
            mark_compacted: mark_compacted.unwrap_or(bump_revision > 0),
            name,
        })
    }
}
