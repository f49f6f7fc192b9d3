//! Takes a snapshot of the source, and packs and unpacks its file.
//!
//! Work files have no name, so a killed process leaves none. They are opened again through `/proc`.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek as _, Write};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use kijabi_bucket::Folder;
use kijabi_common::{clock, tasks};
use kijabi_machine::Row;
use kijabi_machine::exchange::{Bucket, Taking};
use kijabi_machine::state::StateBatch;
use kijabi_snapshot::SnapshotFile;
use kijabi_store_base::limits::SNAPSHOT_DISK_RESERVE_BYTES;
use kijabi_store_client::{Connection, Head};
use lz4_flex::frame::{BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use ring::digest::{Context, SHA256};

use crate::format::{AUTH_BY_NAMES, Fault, Mark, SeenUsers, Snapshot, fingerprint};
use crate::users::Users;

const HASH_BYTES: usize = 32;
const BUFFER_BYTES: usize = 256 << 10;

/// A snapshot that is not in the archive yet.
pub(crate) struct Taken {
    pub(crate) packed: File,
    pub(crate) mark: Mark,
    pub(crate) auth: u64,
    pub(crate) facts: Facts,
}

impl Taken {
    pub(crate) fn users(&self) -> SeenUsers {
        SeenUsers { digest: self.facts.users, time_ms: self.mark.asked_ms, auth: self.facts.auth }
    }
}

/// What a snapshot's rows tell.
#[derive(Default)]
pub(crate) struct Facts {
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    /// The fingerprints of the first rows of its revision, and of the one that was asked for.
    pub(crate) first_row: u64,
    pub(crate) asked_row: u64,
    /// The revision to which a restore has raised it.
    pub(crate) raised: i64,
    /// The digest of its users and roles, and their [`SeenUsers::auth`].
    pub(crate) users: u64,
    pub(crate) auth: u64,
}

pub(crate) fn work_file(directory: &Path) -> anyhow::Result<File> {
    let file = tempfile::tempfile_in(directory);
    file.with_context(|| format!("cannot create a file in {}", directory.display()))
}

pub(crate) fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// The source's [`Header::auth`](crate::format::Header::auth).
pub(crate) async fn auth(link: &Connection) -> Result<u64, kijabi_store_client::Error> {
    if let Some((is_enabled, revision)) = link.auth_status().await? {
        return Ok(revision << 1 | u64::from(is_enabled));
    }
    let Some([users, roles]) = link.users_and_roles().await? else { return Ok(0) };
    let is_open = link.open_revision().await?.is_some();
    let counts = [users.len(), roles.len()];
    let names = [users, roles].concat().join("\0");
    Ok(fingerprint(format!("{is_open} {counts:?} {names}").as_bytes()) | AUTH_BY_NAMES)
}

/// `head` is from the same member. `asked` is a revision whose first row is of interest. It also
/// returns the unpacked file.
pub(crate) async fn take(
    link: &Connection,
    head: Head,
    asked: i64,
    work_dir: &Path,
) -> anyhow::Result<(Taken, SnapshotFile)> {
    let packed = work_file(work_dir)?;
    let auth = auth(link).await?;
    let (mut plain, file) = download(link, work_dir, 2).await?;
    plain.rewind()?;
    let answered_ms = clock::wall_ms();
    let packing = tasks::blocking(move || {
        let facts = examine(&file, asked)?;
        let info = FrameInfo::new().block_size(BlockSize::Max256KB);
        let mut frame = FrameEncoder::with_frame_info(info, packed);
        io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, plain), &mut frame)?;
        anyhow::Ok((facts, frame.finish()?, file))
    });
    let (facts, packed, file) = packing.await?.context("the source's snapshot")?;
    ensure!(facts.revision >= head.revision, "{} has sent an outdated snapshot", link.url);
    let mark = Mark { asked_ms: head.time_ms, answered_ms, revision: facts.revision };
    Ok((Taken { packed, mark, auth, facts }, file))
}

/// Takes a snapshot that is not for the archive.
pub(crate) async fn inspect(
    link: &Connection,
    work_dir: &Path,
) -> anyhow::Result<(SnapshotFile, Facts)> {
    let (_, file) = download(link, work_dir, 1).await?;
    let examining = tasks::blocking(move || examine(&file, 0).map(|facts| (file, facts)));
    examining.await?.context("the source's snapshot")
}

/// Asks the source for nothing unless there is room for so many copies of its snapshot.
async fn download(
    link: &Connection,
    work_dir: &Path,
    copies: u64,
) -> anyhow::Result<(File, SnapshotFile)> {
    let plain = work_file(work_dir)?;
    let bytes = link.status().await?.db_size.unsigned_abs();
    let free = kijabi_disk::space::available(work_dir).unwrap_or(u64::MAX);
    let needed =
        bytes.saturating_mul(copies).saturating_add(bytes.min(SNAPSHOT_DISK_RESERVE_BYTES));
    ensure!(
        free >= needed,
        "{} has {free} free bytes, but a snapshot needs {needed}",
        work_dir.display()
    );
    let file = kijabi_snapshot::download(link, &plain, &path_of(&plain), free / copies).await?;
    Ok((plain, file))
}

/// Checks that a restore can import every row.
fn examine(file: &SnapshotFile, asked: i64) -> anyhow::Result<Facts> {
    let (mut importer, mut batch) = (Taking::default(), StateBatch::default());
    let (mut facts, mut first_row) = (Facts::default(), (0, Vec::new()));
    for bucket in Bucket::ALL {
        file.try_scan(bucket, &mut |key, record| {
            batch.ops.clear();
            importer.row(bucket, key, record, &mut batch)?;
            match Row::parse(key).filter(|row| bucket == Bucket::Key && row.sub == 0) {
                Some(row) if record.is_empty() => facts.raised = row.main,
                Some(row) => {
                    first_row.0 = row.main;
                    record.clone_into(&mut first_row.1);
                    if row.main == asked {
                        facts.asked_row = fingerprint(record);
                    }
                }
                None => {}
            }
            anyhow::Ok(())
        })?;
    }
    (facts.revision, facts.compacted) = (importer.revision(), importer.compacted().unwrap_or(0));
    let users = Users::read(file)?;
    facts.users = users.digest();
    facts.auth = users.auth();
    if first_row.0 == facts.revision {
        facts.first_row = fingerprint(&first_row.1);
    }
    Ok(facts)
}

/// Unpacks a snapshot of the archive into `to`, and checks the hash at its end.
pub(crate) async fn unpack(
    folder: &Folder,
    snapshot: &Snapshot,
    work_dir: &Path,
    to: impl Write + Send + 'static,
) -> anyhow::Result<Result<(), Fault>> {
    let Some(file) = folder.fetch(&snapshot.name(), work_dir).await? else {
        return Ok(Err(Fault::Missing));
    };
    let copied = tasks::blocking(move || copy_checked(FrameDecoder::new(BufReader::new(file)), to));
    let is_whole = copied.await?.with_context(|| format!("cannot unpack {}", snapshot.name()))?;
    Ok(if is_whole { Ok(()) } else { Err(Fault::Damaged("its checksum is wrong")) })
}

/// Returns whether the bytes end with the SHA-256 of those before.
fn copy_checked(mut from: impl Read, to: impl Write) -> io::Result<bool> {
    let (mut sum, mut to, mut buffer) = (Context::new(&SHA256), BufWriter::new(to), Vec::new());
    loop {
        match from.by_ref().take(BUFFER_BYTES as u64).read_to_end(&mut buffer) {
            Ok(0) => break,
            Ok(_) => {}
            // The decoder's errors have no number.
            Err(error) if error.raw_os_error().is_none() => {
                return Ok(false);
            }
            Err(error) => return Err(error),
        }
        let known = buffer.len().saturating_sub(HASH_BYTES);
        sum.update(&buffer[..known]);
        to.write_all(buffer.drain(..known).as_slice())?;
    }
    to.write_all(&buffer)?;
    to.flush()?;
    Ok(sum.finish().as_ref() == buffer)
}
