//! The layout of bbolt pages: header, elements and meta.
//!
//! An element's `pos` is relative to the element, not to the page.

/// Size of a page header.
pub(super) const HEADER_BYTES: usize = 16;
/// Size of a leaf or branch element header.
pub(super) const ELEMENT_BYTES: usize = 16;
/// Size of a bucket header.
pub(super) const BUCKET_BYTES: usize = 16;

pub(super) const BRANCH: u16 = 0x01;
pub(super) const LEAF: u16 = 0x02;
pub(super) const META: u16 = 0x04;
pub(super) const FREELIST: u16 = 0x10;
/// bbolt's `bucketLeafFlag`: the element is a bucket.
pub(super) const IS_BUCKET: u32 = 0x01;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// Length of the meta's checksummed prefix.
const META_CHECKSUMMED_BYTES: usize = 56;
/// Size of the meta, including its checksum.
pub(super) const META_BYTES: usize = META_CHECKSUMMED_BYTES + 8;

/// A page's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) id: u64,
    pub(super) flags: u16,
    pub(super) count: u16,
    /// Number of overflow pages that follow.
    pub(super) overflow: u32,
}

impl Header {
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        Some(Self {
            id: u64_at(bytes, 0)?,
            flags: u16_at(bytes, 8)?,
            count: u16_at(bytes, 10)?,
            overflow: u32_at(bytes, 12)?,
        })
    }

    pub(super) fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.id.to_le_bytes());
        out.extend_from_slice(&self.flags.to_le_bytes());
        out.extend_from_slice(&self.count.to_le_bytes());
        out.extend_from_slice(&self.overflow.to_le_bytes());
    }
}

/// The contents of a meta page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Meta {
    pub(super) page_bytes: u32,
    /// Page id of the root bucket.
    pub(super) root: u64,
    pub(super) freelist: u64,
    /// The high-water mark: the first page id never allocated.
    pub(super) end: u64,
    pub(super) txid: u64,
}

/// Why a meta page is invalid.
pub(super) type MetaError = &'static str;

impl Meta {
    /// Parses the meta that follows a page header.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, MetaError> {
        let short = || "it is too short";
        let checksummed = bytes.get(..META_CHECKSUMMED_BYTES).ok_or_else(short)?;
        let checksum = u64_at(bytes, META_CHECKSUMMED_BYTES).ok_or_else(short)?;
        let read_u32 = |at| u32_at(bytes, at).ok_or_else(short);
        let read_u64 = |at| u64_at(bytes, at).ok_or_else(short);
        if read_u32(0)? != MAGIC {
            return Err("wrong magic number");
        }
        if read_u32(4)? != VERSION {
            return Err("a version of the format that is not known here");
        }
        if fnv1a(checksummed) != checksum {
            return Err("wrong checksum of a meta page");
        }
        let meta = Self {
            page_bytes: read_u32(8)?,
            root: read_u64(16)?,
            freelist: read_u64(32)?,
            end: read_u64(40)?,
            txid: read_u64(48)?,
        };
        if !meta.page_bytes.is_power_of_two()
            || !(PAGE_BYTES_MIN..=PAGE_BYTES_MAX).contains(&meta.page_bytes)
        {
            return Err("impossible page size");
        }
        Ok(meta)
    }

    pub(super) fn write(self, out: &mut Vec<u8>) {
        let start = out.len();
        for number in [MAGIC, VERSION, self.page_bytes, 0] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        // The root bucket's sequence is not used.
        for number in [self.root, 0, self.freelist, self.end, self.txid] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        let checksum = fnv1a(&out[start..]);
        out.extend_from_slice(&checksum.to_le_bytes());
    }
}

/// The range of page sizes that bbolt probes.
pub(super) const PAGE_BYTES_MIN: u32 = 1 << 10;
pub(super) const PAGE_BYTES_MAX: u32 = 1 << 16;

/// 64-bit FNV-1a.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

pub(super) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    let bytes = bytes.get(at..)?.first_chunk::<2>()?;
    Some(u16::from_le_bytes(*bytes))
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    let bytes = bytes.get(at..)?.first_chunk::<4>()?;
    Some(u32::from_le_bytes(*bytes))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    let bytes = bytes.get(at..)?.first_chunk::<8>()?;
    Some(u64::from_le_bytes(*bytes))
}
