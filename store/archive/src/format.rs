//! Format 1 of an archive: the names of its files, and the bytes of a segment.
//!
//! A segment is a magic number with the format, the SHA-256 of the rest, a length-delimited header,
//! and an LZ4 block of length-delimited events. Fields are only ever added.

use std::ops::RangeInclusive;

use bytes::{Buf as _, Bytes};
use kijabi_machine::Row;
use kijabi_proto::mvccpb::Event;
use kijabi_proto::standby::{Lease, Voters};
use kijabi_store_client::Seen;
use prost::Message;
use ring::digest::{Context, SHA256, digest};

const MAGIC: &[u8; 7] = b"KJBARCH";
const FORMAT: u8 = 1;
/// The magic number, the format and the checksum, which tell one segment from any other.
pub(crate) const HEAD_BYTES: usize = 40;
/// Of a file, and of its events. A segment ends far sooner, unless one value is that large.
pub(crate) const SEGMENT_BYTES_MAX: usize = 256 << 20;
/// The name of a text that says what the files are.
pub(crate) const NOTE: &str = "kijabi-archive.txt";

/// One linearizable read of the source's revision, by the archiver's clock.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Mark {
    /// The revision has every write that was acknowledged before this time.
    #[prost(uint64, tag = "1")]
    pub(crate) asked_ms: u64,
    /// It has none that began after this time.
    #[prost(uint64, tag = "2")]
    pub(crate) answered_ms: u64,
    #[prost(int64, tag = "3")]
    pub(crate) revision: i64,
}

/// What a segment says besides its events. The last one is all that an archiver needs to resume.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Header {
    #[prost(uint64, tag = "1")]
    pub(crate) sequence: u64,
    /// A random id of the unbroken series of revisions that began with a snapshot.
    #[prost(fixed64, tag = "2")]
    pub(crate) chain: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) timeline: u64,
    /// In a chain's first segment: why the chain before it has ended.
    #[prost(string, tag = "4")]
    pub(crate) reason: String,
    /// Files with a lower sequence number have been given up, except for those of the endings.
    #[prost(uint64, tag = "5")]
    pub(crate) horizon: u64,
    #[prost(message, repeated, tag = "26")]
    pub(crate) endings: Vec<Ending>,

    /// The last whole revision before this segment, and at its end. Later events are a beginning.
    #[prost(int64, tag = "6")]
    pub(crate) after: i64,
    #[prost(int64, tag = "7")]
    pub(crate) revision: i64,
    /// Whether its events go on from the beginning in the segments before. If not, that is void.
    #[prost(bool, tag = "8")]
    pub(crate) continues: bool,
    /// The [`fingerprint`] of the first row of `revision`; 0 if that is not known.
    #[prost(fixed64, tag = "9")]
    pub(crate) first_row: u64,
    /// The digest of the live keys at `revision`; 0 from 0.5.0.
    #[prost(fixed64, tag = "29")]
    pub(crate) contents: u64,

    /// The new marks up to `revision`, and the chain's last one.
    #[prost(message, repeated, tag = "10")]
    pub(crate) marks: Vec<Mark>,
    #[prost(message, required, tag = "11")]
    pub(crate) until: Mark,
    #[prost(uint64, tag = "12")]
    pub(crate) written_ms: u64,
    /// The time until its writer's next segment.
    #[prost(uint64, tag = "13")]
    pub(crate) interval_ms: u64,
    /// For how long archivers have written this archive.
    #[prost(uint64, tag = "23")]
    pub(crate) archived_ms: u64,
    /// The window that an archiver was last given; 0 if none was.
    #[prost(uint64, tag = "25")]
    pub(crate) keep_ms: u64,
    /// A hash of its writer's host and endpoints. The same one means the same source.
    #[prost(fixed64, tag = "24")]
    pub(crate) writer: u64,
    /// The members that its writer can turn to when its endpoints fail.
    #[prost(message, optional, tag = "27")]
    pub(crate) voters: Option<Voters>,

    #[prost(fixed64, tag = "14")]
    pub(crate) cluster_id: u64,
    #[prost(uint64, tag = "15")]
    pub(crate) raft_index: u64,
    /// The token of the promotion that made the source a primary, whose log `raft_index` is of.
    #[prost(fixed64, tag = "28")]
    pub(crate) promoted_by: u64,
    #[prost(int64, tag = "16")]
    pub(crate) compacted: i64,
    /// Changes whenever the source's users and roles do, unless it has [`AUTH_BY_NAMES`].
    #[prost(uint64, tag = "17")]
    pub(crate) auth: u64,
    #[prost(message, optional, tag = "30")]
    pub(crate) users: Option<SeenUsers>,
    /// The leases that its events name.
    #[prost(message, repeated, tag = "18")]
    pub(crate) leases: Vec<Lease>,
    /// Those whose TTLs are still to be asked for. A later segment has the answers.
    #[prost(int64, repeated, tag = "21")]
    pub(crate) open_leases: Vec<i64>,
    /// Whether its leases and `auth` were read after its last event. If not, a later one's count.
    #[prost(bool, tag = "22")]
    pub(crate) is_complete: bool,

    /// What else a restore needs, such as a cluster's keys, and the last segment that has it.
    #[prost(bytes = "bytes", tag = "19")]
    pub(crate) attachment: Bytes,
    #[prost(uint64, tag = "20")]
    pub(crate) attached_at: u64,
}

/// Marks a [`Header::auth`] from etcd 3.4, which does not tell its auth revision. It is a hash of the
/// names of users and roles and of whether a login is needed, so it misses passwords and rights.
pub(crate) const AUTH_BY_NAMES: u64 = 1 << 63;

/// Whether a [`Header::auth`] tells that auth is enabled.
pub(crate) fn has_auth(auth: u64) -> bool {
    auth & (AUTH_BY_NAMES | 1) == 1
}

/// The users and roles of the archive's last snapshot, and when the source last had them.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct SeenUsers {
    #[prost(fixed64, tag = "1")]
    pub(crate) digest: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) time_ms: u64,
    /// Their revision and whether auth is enabled, as in [`Header::auth`]; 0 if that is not known.
    #[prost(uint64, tag = "3")]
    pub(crate) auth: u64,
}

impl Header {
    /// For how long a moment can be restored.
    pub(crate) fn window(&self) -> std::time::Duration {
        const DEFAULT_MS: u64 = 72 * 3_600_000;
        std::time::Duration::from_millis(if self.keep_ms == 0 { DEFAULT_MS } else { self.keep_ms })
    }

    /// How far the source had got. A later read of it must not be behind that.
    pub(crate) fn seen(&self) -> Seen {
        Seen { cluster_id: self.cluster_id, revision: self.revision, raft_index: self.raft_index }
    }

    /// Dates it. Time in which no archiver ran is not archived, nor is a jump of the clock.
    pub(crate) fn stamp(&mut self, now_ms: u64, interval_ms: u64) {
        self.archived_ms += now_ms.saturating_sub(self.written_ms).min(self.interval_ms);
        (self.written_ms, self.interval_ms) = (now_ms, interval_ms);
    }
}

/// A segment whose checksum is right.
pub(crate) struct Segment {
    pub(crate) header: Header,
    pub(crate) file: Bytes,
    body: Bytes,
}

/// Why a file of the archive cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Fault {
    #[error("is missing")]
    Missing,
    #[error("is damaged ({0})")]
    Damaged(&'static str),
    #[error("has format {0}, but this version reads up to {FORMAT}")]
    Newer(u8),
}

impl Segment {
    pub(crate) fn name(sequence: u64) -> String {
        format!("{sequence:012}.segment")
    }

    pub(crate) fn sequence_of(name: &str) -> Option<u64> {
        let sequence = name.get(..12)?.parse().ok()?;
        (Self::name(sequence) == name).then_some(sequence)
    }

    pub(crate) fn encode(header: &Header, events: &[u8]) -> Bytes {
        let mut file = [&MAGIC[..], &[FORMAT], &[0; 32]].concat();
        file.extend(header.encode_length_delimited_to_vec());
        file.extend(lz4_flex::block::compress_prepend_size(events));
        let sum = checksum(&file);
        file[8..HEAD_BYTES].copy_from_slice(sum.as_ref());
        file.into()
    }

    pub(crate) fn decode(file: Bytes) -> Result<Self, Fault> {
        if file.len() < HEAD_BYTES || checksum(&file).as_ref() != &file[8..HEAD_BYTES] {
            return Err(Fault::Damaged("its checksum is wrong"));
        }
        if file[7] != FORMAT {
            return Err(Fault::Newer(file[7]));
        }
        let mut body = file.slice(HEAD_BYTES..);
        let header = Header::decode_length_delimited(&mut body);
        Ok(Self { header: header.map_err(|_| Fault::Damaged("its header"))?, file, body })
    }

    /// Visits the events in their order.
    pub(crate) fn visit(
        &self,
        mut visit: impl FnMut(Event) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let damaged = || anyhow::anyhow!("{} has invalid events", Self::name(self.header.sequence));
        let size = lz4_flex::block::uncompressed_size(&self.body).ok();
        let (bytes, block) = size.filter(|it| it.0 <= SEGMENT_BYTES_MAX).ok_or_else(damaged)?;
        let mut events =
            Bytes::from(lz4_flex::block::decompress(block, bytes).map_err(|_| damaged())?);
        while events.has_remaining() {
            visit(Event::decode_length_delimited(&mut events).map_err(|_| damaged())?)?;
        }
        Ok(())
    }
}

/// Later formats keep it, so that they are not taken for damage.
fn checksum(file: &[u8]) -> ring::digest::Digest {
    let mut sum = Context::new(&SHA256);
    sum.update(&file[..8]);
    sum.update(&file[HEAD_BYTES..]);
    sum.finish()
}

/// The name of a snapshot's file, which is an LZ4 frame of what `etcdctl snapshot save` writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub(crate) struct Snapshot {
    /// The segment at which a replay onto it begins.
    #[prost(uint64, tag = "1")]
    pub(crate) sequence: u64,
    /// The time of a mark with its revision or a later one.
    #[prost(uint64, tag = "2")]
    pub(crate) time_ms: u64,
    #[prost(int64, tag = "3")]
    pub(crate) revision: i64,
    #[prost(uint64, tag = "4")]
    pub(crate) timeline: u64,
    #[prost(fixed64, tag = "5")]
    pub(crate) chain: u64,
    /// As in the header.
    #[prost(uint64, tag = "6")]
    pub(crate) auth: u64,
}

impl Snapshot {
    pub(crate) fn name(&self) -> String {
        let Self { sequence, time_ms, revision, timeline, chain, auth } = self;
        format!("{sequence:012}-{time_ms}-r{revision}-t{timeline}-c{chain}-a{auth}.snapshot.lz4")
    }

    pub(crate) fn of(name: &str) -> Option<Self> {
        let mut parts = name.strip_suffix(".snapshot.lz4")?.split('-');
        let mut next = || parts.next()?.trim_start_matches(char::is_alphabetic).parse::<u64>().ok();
        let (sequence, time_ms, revision) = (next()?, next()?, next()?.try_into().ok()?);
        let found =
            Self { sequence, time_ms, revision, timeline: next()?, chain: next()?, auth: next()? };
        (found.name() == name).then_some(found)
    }
}

/// The files that restore the last moment of a timeline that ended before the window.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Ending {
    #[prost(message, required, tag = "1")]
    pub(crate) base: Snapshot,
    /// The last segment of the snapshot's chain.
    #[prost(uint64, tag = "2")]
    pub(crate) end: u64,
}

impl Ending {
    pub(crate) fn segments(&self) -> RangeInclusive<u64> {
        self.base.sequence..=self.end
    }
}

/// The name of a file which says that this chain's timeline needs no ending. It has the chain,
/// because an archive that begins again uses the numbers of its timelines again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Dropped(pub(crate) u64);

impl Dropped {
    pub(crate) fn name(self) -> String {
        format!("c{}.dropped", self.0)
    }

    pub(crate) fn of(name: &str) -> Option<Self> {
        let found = Self(name.strip_prefix('c')?.strip_suffix(".dropped")?.parse().ok()?);
        (found.name() == name).then_some(found)
    }
}

/// A short hash of a row's record, which is never 0.
pub(crate) fn fingerprint(record: &[u8]) -> u64 {
    let sum = digest(&SHA256, record);
    sum.as_ref().first_chunk().map_or(0, |it| u64::from_be_bytes(*it)) | 1
}

/// The [`fingerprint`] of a revision's first event.
pub(crate) fn fingerprint_of(event: &Event) -> u64 {
    fingerprint(&Row::of_event(event, 0).1.encode_to_vec())
}

/// A time of the archive in RFC 3339, in UTC.
pub fn time(ms: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(ms.try_into().unwrap_or(i64::MAX));
    format!("{:.3}", time.unwrap_or(jiff::Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    use kijabi_proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn every_changed_or_missing_byte_of_a_segment_is_noticed() {
        let event = Event {
            kv: Some(KeyValue { key: "k".into(), ..Default::default() }),
            ..Default::default()
        };
        let header = Header { sequence: 7, revision: 2, ..Header::default() };
        let file = Segment::encode(&header, &event.encode_length_delimited_to_vec());
        let (whole, mut events) = (Segment::decode(file.clone()).unwrap(), Vec::new());
        let collect = |it| {
            events.push(it);
            Ok(())
        };
        whole.visit(collect).unwrap();
        assert_eq!((whole.header, events), (header, vec![event]));
        for at in 0..file.len() {
            let mut changed = file.to_vec();
            changed[at] ^= 1;
            for bytes in [changed.into(), file.slice(..at)] {
                assert!(matches!(Segment::decode(bytes), Err(Fault::Damaged(_))), "byte {at}");
            }
        }
        let mut newer = file.to_vec();
        newer[7] += 1;
        let sum = checksum(&newer);
        newer[8..HEAD_BYTES].copy_from_slice(sum.as_ref());
        assert_eq!(Segment::decode(newer.into()).err(), Some(Fault::Newer(2)));
    }

    #[test]
    fn only_the_archivers_own_names_are_taken_for_its_files() {
        let name = "000000000012-1799085600000-r90-t2-c77-a3.snapshot.lz4";
        assert_eq!(
            Snapshot::of(name).map(|it| (it.sequence, it.revision, it.auth)),
            Some((12, 90, 3))
        );
        assert_eq!(Segment::sequence_of("000000000012.segment"), Some(12));
        for other in
            ["12.segment", "000000000012.segment.bak", "+00000000012.segment", "été été été"]
        {
            assert_eq!(Segment::sequence_of(other), None, "{other}");
        }
        for other in [&name[1..], &name.replace("-a3", "-a3-copy"), "a.snapshot.lz4"] {
            assert_eq!(Snapshot::of(other), None, "{other}");
        }
    }
}
