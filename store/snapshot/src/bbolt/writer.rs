//! Bulk-loads a bbolt file, building each B+tree from left to right.
//!
//! Only one page per level is in memory, so memory use depends on the largest value and not on the
//! database's size. In return, buckets must be written one at a time, with sorted keys.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Seek as _, Write as _};

use super::BboltError;
use super::page::{
    BRANCH, BUCKET_BYTES, ELEMENT_BYTES, FREELIST, HEADER_BYTES, Header, IS_BUCKET, LEAF, META,
    Meta,
};

/// The page size of the machines that etcd runs on.
const PAGE_BYTES: usize = 4096;
/// Pages 0 and 1 are the meta pages.
const FIRST_PAGE: u64 = 2;
/// bbolt's `MaxKeySize` and `MaxValueSize`.
const KEY_BYTES_MAX: usize = 32_768;
const VALUE_BYTES_MAX: usize = (1 << 31) - 2;

/// A bbolt file being written.
#[derive(Debug)]
pub struct Writer {
    file: File,
    encoder: Encoder,
}

/// Encodes the pages that follow a database's meta pages. Those depend on the sizes of all pairs, so
/// a stream gets them from a first pass that only measures.
#[derive(Debug)]
pub struct Encoder {
    out: Output,
    /// The root page of each finished bucket.
    buckets: BTreeMap<Vec<u8>, u64>,
    open: Option<OpenBucket>,
}

#[derive(Debug)]
struct Output {
    /// The pages not yet taken; `None` if they are only counted.
    pages: Option<Vec<u8>>,
    next_page: u64,
}

#[derive(Debug)]
struct OpenBucket {
    name: Vec<u8>,
    tree: Tree,
}

/// A tree whose right edge is still being written.
#[derive(Debug, Default)]
struct Tree {
    /// The page being filled on each level, leaves first.
    levels: Vec<PageBuilder>,
    last_key: Vec<u8>,
}

/// A page being filled.
#[derive(Debug, Default)]
struct PageBuilder {
    /// For each element: its flags (leaf) or child page id (branch), key length and value length.
    elements: Vec<(u64, usize, usize)>,
    /// Keys and values, or only keys if pages are only counted.
    pairs: Vec<u8>,
    pair_bytes: usize,
}

// === impl Writer ===

impl Writer {
    /// Starts a database in an empty file.
    pub fn new(mut file: File) -> Result<Self, BboltError> {
        file.write_all(&[0; 2 * PAGE_BYTES])?;
        Ok(Self { file, encoder: Encoder::default() })
    }

    /// See [`Encoder::bucket`].
    pub fn bucket(&mut self, name: &str) -> Result<(), BboltError> {
        self.encoder.bucket(name)
    }

    /// See [`Encoder::put`].
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), BboltError> {
        self.encoder.put(key, value)?;
        if self.encoder.ready_bytes() >= 64 * PAGE_BYTES {
            self.file.write_all(&self.encoder.take())?;
        }
        Ok(())
    }

    /// Writes the remaining pages and fsyncs. Returns the file and its length.
    pub fn finish(self) -> Result<(File, u64), BboltError> {
        let (file, bytes) = self.finish_unsynced()?;
        file.sync_all()?;
        Ok((file, bytes))
    }

    /// [`Writer::finish`] without the fsync, for a file that need not survive a crash.
    pub fn finish_unsynced(mut self) -> Result<(File, u64), BboltError> {
        let (meta, bytes) = self.encoder.finish()?;
        self.file.write_all(&self.encoder.take())?;
        self.file.rewind()?;
        self.file.write_all(&meta)?;
        Ok((self.file, bytes))
    }
}

// === impl Encoder ===

impl Default for Encoder {
    fn default() -> Self {
        let out = Output { pages: Some(Vec::new()), next_page: FIRST_PAGE };
        Self { out, buckets: BTreeMap::new(), open: None }
    }
}

impl Encoder {
    /// An encoder that makes only the meta pages, and reads no value.
    pub fn measuring() -> Self {
        Self { out: Output { pages: None, next_page: FIRST_PAGE }, ..Self::default() }
    }

    /// The length of what [`Encoder::take`] would return.
    pub fn ready_bytes(&self) -> usize {
        self.out.pages.as_ref().map_or(0, Vec::len)
    }

    /// Takes the pages that were completed since the last call.
    pub fn take(&mut self) -> Vec<u8> {
        let take =
            |pages: &mut Vec<u8>| std::mem::replace(pages, Vec::with_capacity(pages.len() / 8 * 9));
        self.out.pages.as_mut().map(take).unwrap_or_default()
    }

    /// Finishes the current bucket and starts a new one. Buckets may come in any order.
    pub fn bucket(&mut self, name: &str) -> Result<(), BboltError> {
        self.end_bucket()?;
        if self.buckets.contains_key(name.as_bytes()) {
            return Err(BboltError::Unwritable("a bucket that is already there"));
        }
        self.open = Some(OpenBucket { name: name.into(), tree: Tree::default() });
        Ok(())
    }

    /// Adds a pair to the current bucket. Keys must be in ascending order.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), BboltError> {
        let open = self.open.as_mut().ok_or(BboltError::Unwritable("a pair without a bucket"))?;
        open.tree.put(&mut self.out, 0, key, value)
    }

    /// Completes the remaining pages. Returns the meta pages and the length of the database.
    pub fn finish(&mut self) -> Result<(Vec<u8>, u64), BboltError> {
        self.end_bucket()?;
        let mut tree = Tree::default();
        for (name, root) in &self.buckets {
            let mut bucket_header = root.to_le_bytes().to_vec();
            bucket_header.resize(BUCKET_BYTES, 0);
            tree.put(&mut self.out, IS_BUCKET, name, &bucket_header)?;
        }
        let root = tree.finish(&mut self.out)?;
        let (freelist, end) = (self.out.next_page, self.out.next_page + 1);
        if let Some(pages) = &mut self.out.pages {
            Header { id: freelist, flags: FREELIST, count: 0, overflow: 0 }.write(pages);
            pad(pages);
        }
        let mut meta = Vec::new();
        for id in 0..FIRST_PAGE {
            let mut page = Vec::new();
            Header { id, flags: META, count: 0, overflow: 0 }.write(&mut page);
            Meta { page_bytes: PAGE_BYTES as u32, root, freelist, end, txid: id }.write(&mut page);
            pad(&mut page);
            meta.extend(page);
        }
        Ok((meta, end * PAGE_BYTES as u64))
    }

    fn end_bucket(&mut self) -> Result<(), BboltError> {
        if let Some(OpenBucket { name, tree }) = self.open.take() {
            let root = tree.finish(&mut self.out)?;
            self.buckets.insert(name, root);
        }
        Ok(())
    }
}

// === impl Tree ===

impl Tree {
    fn put(
        &mut self,
        out: &mut Output,
        flags: u32,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), BboltError> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(BboltError::Unwritable("a key that is empty or too long"));
        }
        if value.len() > VALUE_BYTES_MAX {
            return Err(BboltError::Unwritable("a value that is too long"));
        }
        if self.last_key.as_slice() >= key {
            return Err(BboltError::Unwritable("keys that are not in order"));
        }
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        self.add(out, 0, u64::from(flags), key, value)
    }

    /// Adds an element at `level`, first flushing that level's page if it is full.
    fn add(
        &mut self,
        out: &mut Output,
        level: usize,
        flags_or_child: u64,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), BboltError> {
        if self.levels.len() == level {
            self.levels.push(PageBuilder::default());
        }
        let builder = &mut self.levels[level];
        let needed = ELEMENT_BYTES + key.len() + value.len();
        // A branch needs two children, or the levels would never shrink to a single root.
        let elements_min = if level == 0 { 1 } else { 2 };
        // Large values share a leaf with overflow pages until padding is at most an eighth.
        let bytes = builder.bytes();
        let padding = bytes.next_multiple_of(PAGE_BYTES) - bytes;
        if builder.elements.len() >= elements_min
            && needed > padding
            && (level > 0 || padding * 8 <= bytes)
        {
            let (first, page) = builder.write(out, level == 0);
            self.add(out, level + 1, page, &first, &[])?;
        }
        let builder = &mut self.levels[level];
        builder.elements.push((flags_or_child, key.len(), value.len()));
        builder.pairs.extend_from_slice(key);
        builder.pair_bytes += key.len() + value.len();
        if out.pages.is_some() {
            builder.pairs.extend_from_slice(value);
        }
        Ok(())
    }

    /// Flushes the remaining pages and returns the root's page id.
    fn finish(mut self, out: &mut Output) -> Result<u64, BboltError> {
        if self.levels.is_empty() {
            self.levels.push(PageBuilder::default());
        }
        let mut level = 0;
        loop {
            let (first, page) = self.levels[level].write(out, level == 0);
            level += 1;
            if level == self.levels.len() {
                return Ok(page);
            }
            self.add(out, level, page, &first, &[])?;
        }
    }
}

// === impl PageBuilder ===

impl PageBuilder {
    fn bytes(&self) -> usize {
        HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.pair_bytes
    }

    /// Writes and clears the page. Returns its first key and its page id.
    fn write(&mut self, out: &mut Output, is_leaf: bool) -> (Vec<u8>, u64) {
        let pages = self.bytes().div_ceil(PAGE_BYTES);
        let flags = if is_leaf { LEAF } else { BRANCH };
        // The element count of a page of this size always fits a `u16`.
        let (count, overflow) = (self.elements.len() as u16, (pages - 1) as u32);
        if let Some(page) = &mut out.pages {
            Header { id: out.next_page, flags, count, overflow }.write(page);
            let mut at = 0;
            for (index, (flags_or_child, key_bytes, value_bytes)) in
                self.elements.iter().enumerate()
            {
                let position = (self.elements.len() - index) * ELEMENT_BYTES + at;
                let (position, key_len) = (position as u32, *key_bytes as u32);
                if is_leaf {
                    let numbers = [*flags_or_child as u32, position, key_len, *value_bytes as u32];
                    page.extend(numbers.into_iter().flat_map(u32::to_le_bytes));
                } else {
                    page.extend([position, key_len].into_iter().flat_map(u32::to_le_bytes));
                    page.extend_from_slice(&flags_or_child.to_le_bytes());
                }
                at += key_bytes + value_bytes;
            }
            page.extend_from_slice(&self.pairs);
            pad(page);
        }
        let first = self.elements.first().map_or(0, |element| element.1);
        let written = (self.pairs[..first].to_vec(), out.next_page);
        out.next_page += pages as u64;
        self.elements.clear();
        self.pairs.clear();
        self.pair_bytes = 0;
        // Do not retain a large value's buffer for the rest of the bucket.
        self.pairs.shrink_to(16 * PAGE_BYTES);
        written
    }
}

fn pad(pages: &mut Vec<u8>) {
    pages.resize(pages.len().next_multiple_of(PAGE_BYTES), 0);
}
