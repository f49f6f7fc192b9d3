//! `kijabi backup`, `kijabi import` and `kijabi export`.
//!
//! Scripts parse the results, so those go to stdout in etcdutl's formats, and all else to stderr.

pub mod archive;
mod archiver;
pub mod flags;
mod keygen;
mod offline;
pub mod print;

use std::io::Read as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use kijabi_proto::standby::Role;
use kijabi_server::backup::{Import, KvHash, Restored, bump, hash_file};
use kijabi_snapshot::{HashCheck, SnapshotFile};
use kijabi_store_client::{Client, StoreFlags};

pub use self::archiver::run as run_archiver;
use self::flags::Format;
pub use self::keygen::run as keygen;
use crate::runtime;

/// Runs `kijabi backup save`.
pub fn save(args: &flags::Save) -> anyhow::Result<()> {
    save_running(&args.connection.flags, &args.file, args.output.write_out)
}

/// Runs `kijabi backup status`.
pub fn status(args: &flags::Status) -> anyhow::Result<()> {
    if let Some(location) = archive::location(&args.file)? {
        return archive::status(&location, args);
    }
    refuse_encrypted(&args.file)?;
    refuse_keys(&args.identities, &args.file)?;
    // The error's text includes its causes.
    let file = SnapshotFile::open(&args.file, HashCheck::IfThere);
    let file = file.map_err(|error| anyhow::anyhow!("{error}"))?;
    print::status(&file.status()?, args.output.write_out)
}

/// Names the cause for a file that would otherwise pass for a damaged snapshot.
pub fn refuse_encrypted(file: &Path) -> anyhow::Result<()> {
    let mut head = [0; 32];
    // Opening a pipe could wait for ever.
    let is_read = file.is_file()
        && std::fs::File::open(file).and_then(|mut it| it.read_exact(&mut head)).is_ok();
    anyhow::ensure!(
        !is_read || !kijabi_bucket::is_encrypted(&head),
        "{} is encrypted. If it is a store's snapshot, decrypt it first with `age --decrypt`. If it is \
         a cluster backup, use `kijabi recover --from-backup` or `kijabi init --from-backup`",
        file.display()
    );
    Ok(())
}

fn refuse_keys(given: &kijabi_archive::Identities, file: &Path) -> anyhow::Result<()> {
    let file = file.display();
    anyhow::ensure!(
        given.identity.is_empty(),
        "--identity needs an archive or a cluster's backup, and {file} is neither"
    );
    Ok(())
}

fn save_running(flags: &StoreFlags, to: &Path, format: Format) -> anyhow::Result<()> {
    let [url] = &flags.endpoints[..] else {
        let all = flags.endpoints.join(" ");
        anyhow::bail!("snapshot must be requested to one selected node, not multiple [{all}]");
    };
    runtime::run(|_| async move {
        let member = Client::new(flags.clone()).connect(url).await?;
        let saving = async {
            // What keeps a member from telling its role also fails the snapshot, in better words.
            let record = member.record().await.ok().flatten().unwrap_or_default();
            anyhow::ensure!(
                record.role() != Role::Fenced,
                "{url}: this store is fenced, so its data may be out of date: back up the primary, \
                 or stop this member and use `kijabi export --data-dir`"
            );
            anyhow::Ok(kijabi_snapshot::save(&member, to).await?)
        };
        let saved = within(flags, url, saving).await??;
        print::status(&saved.status, format)
    })
}

/// Bounds a call that reads the whole store by `--command-timeout`, if that is given.
async fn within<T>(
    flags: &StoreFlags,
    url: &str,
    call: impl Future<Output = T>,
) -> anyhow::Result<T> {
    let limit = flags.command_timeout.unwrap_or(Duration::MAX);
    let result = tokio::time::timeout(limit, call).await.ok();
    result.with_context(|| format!("{url}: it has not finished within {limit:?}"))
}

/// Runs `kijabi backup restore`.
pub fn restore(args: &flags::Restore) -> anyhow::Result<()> {
    if let Some(location) = archive::location(&args.file)? {
        return archive::restore(&location, args, restore_file);
    }
    let file = args.file.display();
    args.moment.refuse(&file)?;
    refuse_encrypted(&args.file)?;
    refuse_keys(&args.identities, &args.file)?;
    anyhow::ensure!(args.snapshot.is_none(), "--snapshot needs an archive, and {file} is none");
    anyhow::ensure!(
        !args.accept_old_users,
        "--accept-old-users needs an archive, and {file} is none"
    );
    anyhow::ensure!(!args.file.is_dir(), "{file} is a directory: use kijabi import");
    restore_file(args, &args.file)
}

fn restore_file(args: &flags::Restore, file: &Path) -> anyhow::Result<()> {
    let bump = args.bump_revision.unwrap_or(bump::FIXED);
    let member = args.target.member(bump, args.mark_compacted)?;
    let import = Import { path: file.to_owned(), wal_dir: None, check: args.target.check() };
    // The restore checks the hash. Until then, a wrong one explains any other failure.
    let explain = |error: anyhow::Error| import.open().err().map_or(error, anyhow::Error::from);
    let unchecked = Import { check: HashCheck::Skipped, ..import.clone() };
    let source = unchecked.open().map_err(|error| explain(error.into()))?;
    let made = if args.bump_revision.is_some() {
        member.make_checked(&source, import.check)?
    } else {
        member.make_by_clock(&source, import.check).map_err(|error| explain(error.into()))?
    };
    if args.bump_revision.is_none() && member.has_peers()? {
        eprintln!(
            "the members raise the revision further, and renew the cluster id, at their first start"
        );
    }
    restored(&made, &member.data_dir, args.output.write_out)
}

/// Runs `kijabi import`.
pub fn import(args: &flags::Import) -> anyhow::Result<()> {
    refuse_encrypted(&args.source)?;
    let member = args.target.member(args.bump_revision, args.mark_compacted)?;
    let import = Import {
        path: args.source.clone(),
        wal_dir: args.source_wal_dir.clone(),
        check: args.target.check(),
    };
    let source = import.open()?;
    let is_one_of_several = args.source.is_dir() && source.members()? > 1;
    let made = member.make(&source)?;
    if is_one_of_several {
        tracing::warn!("this import may lack acknowledged writes if the etcd member lagged");
    }
    restored(&made, &member.data_dir, args.output.write_out)
}

/// Runs `kijabi export`.
pub fn export(args: flags::Export) -> anyhow::Result<()> {
    let format = args.output.write_out;
    if let Some(data_dir) = &args.data_dir {
        let saved = offline::export(data_dir, args.wal_dir.as_deref(), &args.file)?;
        return print::status(&saved.status, format);
    }
    save_running(&args.connection.flags, &args.file, format)
}

fn restored(restored: &Restored, data_dir: &Path, format: Format) -> anyhow::Result<()> {
    if let Some(torn) = &restored.torn {
        tracing::warn!(at = torn, "etcd's WAL ends with a partial record, as after a crash");
    }
    print::restored(restored, data_dir, format)
}

/// Runs `kijabi backup hash`.
pub fn hash(args: flags::Hash) -> anyhow::Result<()> {
    let format = args.output.write_out;
    if let Some(file) = &args.file {
        refuse_encrypted(file)?;
        let hash = hash_file(SnapshotFile::open(file, HashCheck::IfThere)?, args.rev)?;
        return print::hashes(&[(file.display().to_string(), hash)], format);
    }
    runtime::run(|_| async move {
        let mut hashes = Vec::new();
        let flags = &args.connection.flags;
        let client = Client::new(flags.clone());
        for url in &flags.endpoints {
            let member = client.connect(url).await?;
            let hashed = within(flags, url, member.hash(args.rev)).await?;
            let hashed = hashed.map_err(|error| anyhow::anyhow!("{url}: {}", error.reason()))?;
            let hash = KvHash {
                hash: hashed.hash,
                current: hashed.header.unwrap_or_default().revision,
                revision: hashed.hash_revision,
                compacted: hashed.compact_revision,
            };
            hashes.push((url.clone(), hash));
        }
        print::hashes(&hashes, format)
    })
}
