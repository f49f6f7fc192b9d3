//! Reads the B+trees of a bbolt file that may be corrupt or malicious.
//!
//! Two checks stop a traversal of cyclic pages: keys must strictly increase, so no leaf is visited
//! twice, and the tree's depth is bounded.

use std::fs::File;
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;

use kijabi_store_base::limits::{BBOLT_DEPTH_MAX, BBOLT_PAGE_BYTES_MAX};

use super::BboltError;
use super::page::{
    self, BRANCH, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, Header, IS_BUCKET, LEAF, META_BYTES,
    Meta,
};

/// An open bbolt file.
#[derive(Debug)]
pub struct Reader {
    file: File,
    /// Length of the database in the file.
    bytes: u64,
    meta: Meta,
}

/// A bucket of keys and values.
#[derive(Clone, Debug)]
pub struct Bucket(Root);

#[derive(Clone, Debug)]
enum Root {
    Page(u64),
    /// An inline bucket: a small bucket's page is stored in its value in the parent.
    Inline {
        parent_page: u64,
        page: Vec<u8>,
    },
}

/// Callback for each key and value of a scan.
pub type VisitPair<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// Callback for each leaf element, with its page id.
type VisitElement<'a> = dyn FnMut(u64, Element<'_>) -> Result<ControlFlow<()>, BboltError> + 'a;

/// An element of a leaf.
struct Element<'a> {
    flags: u32,
    key: &'a [u8],
    value: &'a [u8],
}

// === impl Reader ===

impl Reader {
    /// Opens the database in the first `bytes` of `file`.
    pub fn open(file: File, bytes: u64) -> Result<Self, BboltError> {
        let read_meta = |offset: u64| -> Result<Result<Meta, &'static str>, io::Error> {
            let mut buffer = [0; HEADER_BYTES + META_BYTES];
            let wanted = buffer.len() as u64;
            if bytes.checked_sub(offset).is_none_or(|left| left < wanted) {
                return Ok(Err("it is too short"));
            }
            file.read_exact_at(&mut buffer, offset)?;
            Ok(Meta::parse(&buffer[HEADER_BYTES..]))
        };
        let first = read_meta(0)?;
        // The second meta page's offset is the page size. If the first is invalid, probe for it.
        let sizes = match first {
            Ok(meta) => meta.page_bytes..=meta.page_bytes,
            Err(_) => page::PAGE_BYTES_MIN..=page::PAGE_BYTES_MAX,
        };
        let mut second = None;
        let mut size = *sizes.start();
        while second.is_none() && size <= *sizes.end() {
            second = read_meta(u64::from(size))?.ok().filter(|meta| meta.page_bytes == size);
            size *= 2;
        }
        let meta = match (first, second) {
            (Ok(first), Some(second)) if second.txid > first.txid => second,
            (Ok(first), _) => first,
            (Err(_), Some(second)) => second,
            (Err(reason), None) => return Err(BboltError::NotBbolt(reason)),
        };
        if meta.end > bytes / u64::from(meta.page_bytes) {
            return Err(BboltError::NotBbolt("it is shorter than it says"));
        }
        Ok(Self { file, bytes, meta })
    }

    /// Length of the database in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The top-level buckets, sorted by name. Fails if there are more than `max`.
    pub fn buckets(&self, max: usize) -> Result<Vec<(Vec<u8>, Bucket)>, BboltError> {
        let mut buckets = Vec::new();
        self.walk(&Root::Page(self.meta.root), &mut |page, element| {
            if element.flags != IS_BUCKET {
                return Err(corrupt(page, "a plain value among the buckets"));
            }
            if buckets.len() >= max {
                return Err(corrupt(page, "too many buckets"));
            }
            let short = || corrupt(page, "the head of a bucket is cut");
            let root = page::u64_at(element.value, 0).ok_or_else(short)?;
            let rest = element.value.get(BUCKET_BYTES..).ok_or_else(short)?;
            let root = match root {
                0 => Root::Inline { parent_page: page, page: rest.to_vec() },
                page_id => Root::Page(page_id),
            };
            buckets.push((element.key.to_vec(), Bucket(root)));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(buckets)
    }

    /// Visits the bucket's pairs in key order until `visit` breaks.
    pub fn scan(&self, bucket: &Bucket, visit: &mut VisitPair<'_>) -> Result<(), BboltError> {
        self.walk(&bucket.0, &mut |page, element| {
            if element.flags != 0 {
                return Err(corrupt(page, "a bucket in a bucket"));
            }
            Ok(visit(element.key, element.value))
        })
    }

    fn walk(&self, root: &Root, visit: &mut VisitElement<'_>) -> Result<(), BboltError> {
        let mut last_key: Option<Vec<u8>> = None;
        let page_id = match root {
            Root::Page(page_id) => *page_id,
            Root::Inline { parent_page, page } => {
                let header =
                    Header::parse(page).ok_or_else(|| corrupt(*parent_page, "it is cut"))?;
                if header.flags != LEAF || header.overflow != 0 {
                    return Err(corrupt(*parent_page, "a bucket in a value that is no leaf"));
                }
                return visit_leaf(*parent_page, page, header.count, &mut last_key, visit)
                    .map(|_| ());
            }
        };
        // Depth-first: a stack of unvisited children for each level.
        let mut levels: Vec<Vec<u64>> = vec![vec![page_id]];
        while let Some(level) = levels.last_mut() {
            let Some(page_id) = level.pop() else {
                levels.pop();
                continue;
            };
            let (header, bytes) = self.page(page_id)?;
            let is_root = levels.len() == 1;
            if header.count == 0 && !(is_root && header.flags == LEAF) {
                return Err(corrupt(page_id, "it is empty"));
            }
            if header.flags == LEAF {
                if visit_leaf(page_id, &bytes, header.count, &mut last_key, visit)?.is_break() {
                    return Ok(());
                }
            } else if levels.len() > BBOLT_DEPTH_MAX {
                return Err(corrupt(page_id, "the tree is too deep"));
            } else {
                levels.push(children(page_id, &bytes, header.count)?);
            }
        }
        Ok(())
    }

    /// Reads a branch or leaf page with its overflow pages.
    fn page(&self, page_id: u64) -> Result<(Header, Vec<u8>), BboltError> {
        if page_id < 2 || page_id >= self.meta.end {
            return Err(corrupt(page_id, "there is no such page"));
        }
        let size = u64::from(self.meta.page_bytes);
        // Cannot overflow: `open` checked that the high-water mark is within the file.
        let offset = page_id * size;
        let mut bytes = vec![0; size as usize];
        self.file.read_exact_at(&mut bytes, offset)?;
        let header = Header::parse(&bytes).ok_or_else(|| corrupt(page_id, "it is cut"))?;
        if header.id != page_id {
            return Err(corrupt(page_id, "it says it is another page"));
        }
        if header.flags != LEAF && header.flags != BRANCH {
            return Err(corrupt(page_id, "neither a branch nor a leaf"));
        }
        let pages = u64::from(header.overflow) + 1;
        if pages > self.meta.end - page_id {
            return Err(corrupt(page_id, "it goes on behind the last page"));
        }
        let length = pages.saturating_mul(size);
        if length > BBOLT_PAGE_BYTES_MAX {
            return Err(corrupt(page_id, "it is too large"));
        }
        bytes.resize(length as usize, 0);
        self.file.read_exact_at(&mut bytes[size as usize..], offset + size)?;
        Ok((header, bytes))
    }
}

/// Visits a leaf's elements.
fn visit_leaf(
    page_id: u64,
    bytes: &[u8],
    count: u16,
    last_key: &mut Option<Vec<u8>>,
    visit: &mut VisitElement<'_>,
) -> Result<ControlFlow<()>, BboltError> {
    let mut previous: Option<&[u8]> = last_key.as_deref();
    let mut flow = ControlFlow::Continue(());
    for index in 0..usize::from(count) {
        let element = leaf_element(bytes, index)
            .ok_or_else(|| corrupt(page_id, "an element reaches behind its end"))?;
        if previous.is_some_and(|previous| previous >= element.key) {
            return Err(corrupt(page_id, "its keys are not in order"));
        }
        previous = Some(element.key);
        flow = visit(page_id, element)?;
        if flow.is_break() {
            break;
        }
    }
    *last_key = previous.map(<[u8]>::to_vec);
    Ok(flow)
}

fn leaf_element(bytes: &[u8], index: usize) -> Option<Element<'_>> {
    let header = HEADER_BYTES + index * ELEMENT_BYTES;
    let flags = page::u32_at(bytes, header)?;
    let start = header.checked_add(page::u32_at(bytes, header + 4)? as usize)?;
    let middle = start.checked_add(page::u32_at(bytes, header + 8)? as usize)?;
    let end = middle.checked_add(page::u32_at(bytes, header + 12)? as usize)?;
    Some(Element { flags, key: bytes.get(start..middle)?, value: bytes.get(middle..end)? })
}

/// A branch's child page ids, in reverse order.
fn children(page_id: u64, bytes: &[u8], count: u16) -> Result<Vec<u64>, BboltError> {
    let mut children = Vec::with_capacity(usize::from(count));
    for index in 0..usize::from(count) {
        let at = HEADER_BYTES + index * ELEMENT_BYTES + 8;
        let child = page::u64_at(bytes, at);
        children.push(child.ok_or_else(|| corrupt(page_id, "an element reaches behind its end"))?);
    }
    children.reverse();
    Ok(children)
}

fn corrupt(page: u64, what: &'static str) -> BboltError {
    BboltError::Corrupt { page, what }
}
