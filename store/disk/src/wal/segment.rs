//! Creates and scans WAL segments, and distinguishes a torn tail from corruption.
//!
//! Segments are preallocated, so a segment's logical end is its last valid frame and not the end of
//! the file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kijabi_store_base::limits;

use super::error::WalError;
use super::frame::{self, Frame, Record};
use super::{LogId, WalOptions};
use crate::vfs::{Vfs, VfsFile};

/// An open segment, kept while it holds live entries.
pub(crate) struct Segment {
    pub(crate) sequence: u64,
    pub(crate) path: PathBuf,
    pub(crate) salt: u32,
    pub(crate) file: Box<dyn VfsFile>,
}

/// The hard state a segment begins with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HardState {
    pub(crate) vote: Option<Bytes>,
    pub(crate) purged: Option<LogId>,
    pub(crate) committed: Option<LogId>,
}

/// A scanned segment.
pub(crate) struct ScannedSegment {
    pub(crate) segment: Arc<Segment>,
    /// The frames after the header, with their offsets.
    pub(crate) frames: Vec<(u32, Frame)>,
    /// The whole file, which the frames' data are slices of.
    pub(crate) content: Bytes,
    /// Where the intact frames end.
    pub(crate) end: u64,
    pub(crate) sealed: bool,
    /// Whether non-zero bytes follow the last valid frame.
    pub(crate) torn: bool,
}

pub(crate) fn file_name(sequence: u64) -> String {
    format!("{sequence:016x}.wal")
}

/// The sequence number in a segment's file name.
pub(crate) fn parse_name(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".wal")?;
    (digits.len() == 16).then(|| u64::from_str_radix(digits, 16).ok())?
}

/// Durably creates a segment that starts with `state`. Returns it and the offset for its first
/// batch.
pub(crate) fn create(
    vfs: &dyn Vfs,
    dir: &Path,
    sequence: u64,
    state: &HardState,
    preallocate_bytes: u64,
) -> Result<(Segment, u64), WalError> {
    let path = dir.join(file_name(sequence));
    let failed = |error| WalError::io(&path, error);
    let mut nonce = [0; 8];
    kijabi_common::rng::fill(&mut nonce);
    let nonce = u64::from_le_bytes(nonce);
    let salt = frame::salt(sequence, nonce);
    let mut bytes = Vec::new();
    frame::encode(&mut bytes, salt, 0, &Record::Header { sequence, nonce });
    let HardState { vote, purged, committed } = state.clone();
    frame::encode(&mut bytes, salt, 0, &Record::State { vote, purged, committed });
    if bytes.len() > PREAMBLE_BYTES {
        return Err(WalError::Order(format!("a vote of {} bytes is too long", bytes.len())));
    }
    bytes.resize(PREAMBLE_BYTES, 0);
    let file = vfs.open(&path, true).map_err(failed)?;
    // A leftover of an interrupted creation may hold anything.
    file.set_size(0).map_err(failed)?;
    file.allocate(preallocate_bytes).map_err(failed)?;
    file.write_at(0, &bytes).map_err(failed)?;
    file.sync_data().map_err(failed)?;
    vfs.sync_dir(dir).map_err(|error| WalError::io(dir, error))?;
    Ok((Segment { sequence, path, salt, file }, bytes.len() as u64))
}

/// Like [`create`], but skips preallocation on a full disk, so that the purge that frees space can
/// still be written.
pub(super) fn create_for_purge(
    vfs: &dyn Vfs,
    dir: &Path,
    sequence: u64,
    state: &HardState,
    preallocate_bytes: u64,
) -> Result<(Segment, u64), WalError> {
    match create(vfs, dir, sequence, state, preallocate_bytes) {
        Err(WalError::Io { source, .. }) if is_disk_full(&source) => {
            create(vfs, dir, sequence, state, PREAMBLE_BYTES as u64)
        }
        created => created,
    }
}

pub(super) fn is_disk_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded)
}

/// The largest size that a segment can reach.
pub(super) fn bytes_max(options: &WalOptions) -> u64 {
    options.segment_bytes
        + (options.frame_bytes_max + limits::LOG_WRITE_BATCH_BYTES_MAX + PREAMBLE_BYTES) as u64
}

/// Reads a segment, reusing `buffer`. Returns `Ok(None)` if its creation was interrupted and it
/// never held data.
pub(crate) fn scan(
    vfs: &dyn Vfs,
    dir: &Path,
    sequence: u64,
    options: &WalOptions,
    mut buffer: BytesMut,
) -> Result<Option<ScannedSegment>, WalError> {
    let path = dir.join(file_name(sequence));
    let failed = |error| WalError::io(&path, error);
    let file = vfs.open(&path, false).map_err(failed)?;
    let size = file.size().map_err(failed)?;
    let bytes_max = bytes_max(options);
    if size > bytes_max {
        let what = format!("{size} bytes are more than a segment ever has");
        return Err(WalError::corrupt(path, bytes_max, what));
    }
    if buffer.is_empty() {
        buffer = BytesMut::zeroed(size as usize);
    }
    buffer.resize(size as usize, 0);
    file.read_at(0, &mut buffer).map_err(failed)?;
    let content = buffer.freeze();
    let header = frame::decode(&content, 0, None, options.frame_bytes_max);
    let Some(Frame { record: Record::Header { sequence: written, nonce }, bytes, .. }) = header
    else {
        return interrupted_creation(&content, path);
    };
    if written != sequence {
        return Err(WalError::corrupt(path, 0, format!("the header says segment {written:016x}")));
    }
    let salt = frame::salt(sequence, nonce);
    let state = frame::decode(&content, bytes, Some(salt), options.frame_bytes_max);
    let Some(state @ Frame { record: Record::State { .. }, .. }) = state else {
        return interrupted_creation(&content, path);
    };
    let mut frames = vec![(bytes as u32, state)];
    let mut at = PREAMBLE_BYTES;
    let mut sealed = false;
    while let Some(frame) = frame::decode(&content, at, Some(salt), options.frame_bytes_max) {
        let next = at + frame.bytes;
        sealed = frame.record == Record::Seal;
        frames.push((at as u32, frame));
        at = next;
        if sealed {
            break;
        }
    }
    let end = at.min(content.len());
    let torn = !is_zero(&content[end..]);
    if torn && let Some(proof) = find_corruption_proof(&content, end, salt, options) {
        let what = format!("a broken frame, but a later write at offset {proof} is intact");
        return Err(WalError::corrupt(path, end as u64, what));
    }
    let segment = Arc::new(Segment { sequence, path, salt, file });
    Ok(Some(ScannedSegment { segment, frames, content, end: end as u64, sealed, torn }))
}

/// Size of the preamble: the header and hard state, written together and fsynced before any other
/// frame.
pub(crate) const PREAMBLE_BYTES: usize = 512;

/// A vote must fit in the preamble, after the header and the rest of the hard state.
pub(crate) const VOTE_BYTES_MAX: usize = PREAMBLE_BYTES - 112;

/// Handles an invalid preamble: an interrupted creation if only zeros follow, otherwise corruption.
fn interrupted_creation(
    content: &Bytes,
    path: PathBuf,
) -> Result<Option<ScannedSegment>, WalError> {
    let rest = content.get(PREAMBLE_BYTES..).unwrap_or_default();
    if !is_zero(rest) {
        return Err(WalError::corrupt(path, 0, "the beginning of the segment is damaged"));
    }
    Ok(None)
}

/// Whether all bytes are zero. Compares in blocks, because the preallocated tail has megabytes.
fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| *chunk == ZEROS[..chunk.len()])
}

/// Finds a valid frame written after `bad_offset` was fsynced, which proves corruption rather than
/// a torn write.
fn find_corruption_proof(
    content: &Bytes,
    bad_offset: usize,
    salt: u32,
    options: &WalOptions,
) -> Option<usize> {
    let first = bad_offset.next_multiple_of(8).max(8);
    (first..content.len().saturating_sub(frame::FRAME_HEADER_BYTES - 1)).step_by(8).find(|at| {
        // Skip zeros cheaply: a frame's kind byte is never zero.
        content[at + 12] != 0
            && frame::decode(content, *at, Some(salt), options.frame_bytes_max).is_some_and(
                |frame| {
                    let durable_to = frame.durable_to as usize;
                    durable_to > bad_offset && durable_to <= *at
                },
            )
    })
}
