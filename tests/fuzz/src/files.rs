//! Targets for the store's files. A mutation would only ever reach the check of a checksum, so the
//! input is a list of records, which get their frames and checksums here, and a raw rest.

use std::fs::{self, File};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use kijabi_disk::etcd_wal::{EtcdWal, Membership};
use kijabi_disk::vfs::RealVfs;
use kijabi_disk::wal::{Wal, WalOptions};
use kijabi_proto::etcdstorage::{Entry, HardState, Record};
use kijabi_snapshot::bbolt::{Reader, Writer};
use prost::Message as _;

/// Splits `{kind, length, payload}*` from what follows the first record that is not complete.
fn records(mut input: &[u8]) -> (Vec<(u8, &[u8])>, &[u8]) {
    let mut found = Vec::new();
    while let [kind, length, rest @ ..] = input
        && let Some((payload, rest)) = rest.split_at_checked(usize::from(*length))
    {
        found.push((*kind, payload));
        input = rest;
    }
    (found, input)
}

fn record(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let payload = parts.concat();
    [vec![kind, payload.len() as u8], payload].concat()
}

/// The Raft log. A header record begins a segment. A log that opens once opens again, unchanged.
pub(crate) fn log(input: &[u8]) -> bool {
    let (records, rest) = records(input);
    let (mut segments, mut salt) = (Vec::<Vec<u8>>::new(), 0);
    for (kind, payload) in records {
        let is_header = kind == 1;
        if is_header {
            segments.push(Vec::new());
            salt = crc32c(payload.get(12..).unwrap_or_default());
        }
        let Some(segment) = segments.last_mut() else { return false };
        let sizes = [payload.len(), segment.len()].map(|size| (size as u32).to_le_bytes()).concat();
        let frame = [&sizes[..], &[kind, 0, 0, 0], payload].concat();
        segment.extend(crc32c_append(if is_header { 0 } else { salt }, &frame).to_le_bytes());
        segment.extend(frame);
        segment.resize(segment.len().next_multiple_of(8), 0);
    }
    let Some(last) = segments.last_mut() else { return false };
    last.extend(rest);
    let directory = tempfile::tempdir().expect("a directory");
    for (segment, number) in segments.iter().zip(1_u64..) {
        fs::write(directory.path().join(format!("{number:016x}.wal")), segment).expect("a file");
    }
    let read = || {
        let options = WalOptions { segment_bytes: 4096, cache_bytes_max: 0, ..Default::default() };
        let wal = Wal::open(Arc::new(RealVfs), directory.path(), options).ok()?;
        let range = wal.purged().map_or(0, |id| id.index.saturating_add(1))
            ..wal.last().map_or(0, |id| id.index.saturating_add(1));
        let entries = (!range.is_empty()).then(|| wal.read(range, 1 << 20).ok());
        Some((wal.vote(), wal.committed(), wal.last(), entries))
    };
    read().inspect(|first| assert_eq!(read().as_ref(), Some(first))).is_some()
}

pub(crate) fn log_seeds() -> Vec<Vec<u8>> {
    let long = u64::to_le_bytes;
    let header = |sequence| record(1, &[b"KIJABIWL\x01\0\0\0", &long(sequence), &long(7)]);
    let entry = |index| record(4, &[&long(1), &long(index), b"\x01data"]);
    let id = |kind, index| record(kind, &[&long(1), &long(index)]);
    let state = record(2, &[&[0; 35]]);
    let first = [header(1), state.clone(), record(3, &[b"vote"]), entry(0), entry(1)].concat();
    let changes = [record(5, &[&long(1)]), entry(1), id(7, 1), id(6, 0), record(9, &[])].concat();
    let second = [record(8, &[]), header(2), state, entry(2)].concat();
    vec![first.clone(), [&first[..], &changes].concat(), [first, second].concat()]
}

/// etcd's write-ahead log, which a migration reads.
pub(crate) fn etcd_log(input: &[u8]) -> bool {
    let (records, rest) = records(input);
    let (mut file, mut crc) = (Vec::new(), 0);
    for (kind, data) in records {
        crc = crc32c_append(crc, data);
        let data = Bytes::copy_from_slice(data);
        let record = Record { r#type: kind.into(), crc, data }.encode_to_vec();
        let padding = record.len().next_multiple_of(8) - record.len();
        let mark = if padding == 0 { 0 } else { (0x80 | padding as u64) << 56 };
        file.extend((record.len() as u64 | mark).to_le_bytes());
        file.extend(record);
        file.resize(file.len() + padding, 0);
    }
    file.extend(rest);
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    fs::write(path.join(format!("{0:016x}-{0:016x}.wal", 0)), file).expect("a file");
    let _ = Membership::read(path, path);
    EtcdWal::open(path, 0).is_ok_and(|log| log.entries().all(|entry| entry.is_ok()))
}

pub(crate) fn etcd_log_seeds() -> Vec<Vec<u8>> {
    let entry = |r#type, index| {
        let data = Bytes::from_static(b"\x08\x01\x18\x01");
        record(2, &[&Entry { r#type, term: 2, index, data }.encode_to_vec()])
    };
    let state = record(3, &[&HardState { term: 2, vote: 1, commit: 2 }.encode_to_vec()]);
    let head = [record(4, &[]), record(1, &[b"\x08\x01\x10\x02"])].concat();
    vec![[head, entry(1, 1), entry(0, 2), entry(0, 2), state].concat()]
}

/// The stream that a leader sends to a member that is behind.
pub(crate) fn snapshot(input: &[u8]) -> bool {
    let (records, rest) = records(input);
    let mut stream = b"KIJABISN\x01\0\0\0".to_vec();
    let mut crc = crc32c(&stream);
    stream.extend(crc.to_le_bytes());
    for (kind, payload) in records {
        let (length, chunk) =
            ((payload.len() as u32 + 1).to_le_bytes(), [&[kind][..], payload].concat());
        crc = crc32c_append(crc32c_append(crc, &length), &chunk);
        stream.extend([&length[..], &crc.to_le_bytes(), &chunk].concat());
    }
    stream.extend(rest);
    kijabi_disk::snapshot::verify(&mut &stream[..]).is_ok()
}

pub(crate) fn snapshot_seeds() -> Vec<Vec<u8>> {
    let pair = b"\x01\x03\0\0\0\x05\0\0\0keyvalue";
    vec![[record(1, &[pair, pair]), record(2, &[&2_u64.to_le_bytes()])].concat()]
}

/// etcd's database, which is also its snapshot file. Only its two meta pages have checksums.
pub(crate) fn bbolt(input: &[u8]) -> bool {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, input).expect("write it");
    let opened = Reader::open(File::open(&file).expect("open it"), input.len() as u64);
    let Ok(reader) = opened else { return false };
    let Ok(buckets) = reader.buckets(32) else { return false };
    buckets.iter().all(|(_, bucket)| {
        let mut last: Option<Vec<u8>> = None;
        let visit = &mut |key: &[u8], _: &[u8]| {
            assert!(last.replace(key.to_vec()).is_none_or(|last| *last < *key));
            ControlFlow::Continue(())
        };
        reader.scan(bucket, visit).is_ok()
    })
}

pub(crate) fn bbolt_seeds() -> Vec<Vec<u8>> {
    let written = |pairs: u8| {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let mut writer = Writer::new(file.reopen().expect("open it")).expect("a writer");
        writer.bucket("key").expect("a bucket");
        for key in 0..pairs {
            writer.put(&[key], &[key; 30]).expect("a pair");
        }
        writer.finish().expect("a database");
        fs::read(&file).expect("read it")
    };
    vec![written(1), written(120)]
}
