//! A whole history as one stream, for backups and for an API server that has missed a part.
//!
//! It is an LZ4 frame with a checksum. In it, each key and each value follows its length; the extent
//! comes first, and an empty key last. What is sealed stays so.

use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::path::Path;

use lz4_flex::frame::{FrameDecoder, FrameEncoder, FrameInfo};
use rocksdb::{DB, WriteBatch};

use crate::database::{DATABASE, Totals, check_logs, options, total_order};
use crate::limits::{IMPORT_BATCH_BYTES, VALUE_BYTES_MAX};
use crate::stored::Extent;
use crate::{Error, History, Summary, keys};

/// A dump of this name in a history's directory takes the history's place at the next start.
pub const IMPORT_FILE: &str = "import";
/// Opening can fail while the owning process removes files.
const OPEN_TRIES: usize = 5;

impl History {
    /// Writes a consistent snapshot of the history.
    pub fn dump(&self, to: &mut dyn Write) -> Result<(), Error> {
        write(&self.db, to)
    }

    /// Replaces the history with the dump [`IMPORT_FILE`], if that exists. It can be interrupted
    /// and repeated. A damaged dump changes nothing.
    pub fn import(&self) -> Result<(), Error> {
        let path = self.directory.join(IMPORT_FILE);
        if !path.exists() {
            return Ok(());
        }
        inspect(&path)?;
        self.clear()?;
        let _writer = self.writer.lock();
        let mut batch = WriteBatch::default();
        let extent = read(&path, &mut |key, value| {
            batch.put(key, value);
            if batch.size_in_bytes() > IMPORT_BATCH_BYTES {
                self.write(std::mem::take(&mut batch))?;
            }
            Ok(())
        })?;
        batch.put(keys::EXTENT, extent);
        self.write(batch)?;
        self.db.flush()?;
        *self.totals.write() = Totals::read(&self.db)?;
        Ok(std::fs::remove_file(path)?)
    }
}

/// Whether a history was ever opened in `directory`.
pub fn exists(directory: &Path) -> bool {
    directory.join(DATABASE).exists()
}

/// Dumps the history in `directory`, which another process may have open. False if there is none.
pub fn dump_directory(directory: &Path, to: &mut dyn Write) -> Result<bool, Error> {
    let (path, mut options) = (directory.join(DATABASE), options());
    if !exists(directory) {
        return Ok(false);
    }
    check_logs(&path)?;
    // All files are opened at once, and stay readable when their owner removes them.
    options.set_max_open_files(-1);
    let open = || DB::open_for_read_only(&options, &path, false);
    let db = (1..OPEN_TRIES).fold(open(), |opened, _| opened.or_else(|_| open()))?;
    if db.get(keys::EXTENT)?.is_none() {
        return Ok(false);
    }
    write(&db, to).map(|()| true)
}

/// Checks a whole dump, and says how far it reaches.
pub fn inspect(dump: &Path) -> Result<Summary, Error> {
    Ok(Extent::read(&read(dump, &mut |_, _| Ok(()))?)?.into())
}

fn write(db: &DB, to: &mut dyn Write) -> Result<(), Error> {
    let mut frame = FrameEncoder::with_frame_info(FrameInfo::new().content_checksum(true), to);
    let mut put = |part: &[u8]| {
        frame.write_all(&(part.len() as u32).to_le_bytes())?;
        frame.write_all(part)
    };
    let mut reading = total_order();
    reading.fill_cache(false);
    let mut cursor = db.raw_iterator_opt(reading);
    cursor.seek_to_first();
    while let Some((key, value)) = cursor.item() {
        put(key)?;
        put(value)?;
        cursor.next();
    }
    cursor.status()?;
    put(&[])?;
    Ok(frame.finish().map_err(std::io::Error::other)?.flush()?)
}

type Visitor<'a> = dyn FnMut(Vec<u8>, Vec<u8>) -> Result<(), Error> + 'a;

/// Visits every key but the extent's, whose value is returned.
fn read(path: &Path, visit: &mut Visitor<'_>) -> Result<Vec<u8>, Error> {
    let damaged =
        |why: &dyn std::fmt::Display| Error::Damaged(format!("{}: {why}", path.display()));
    let mut frame = FrameDecoder::new(BufReader::new(File::open(path)?));
    let mut next = || {
        let mut length = [0; 4];
        frame.read_exact(&mut length).map_err(|error| damaged(&error))?;
        let length = u32::from_le_bytes(length) as usize;
        if length > VALUE_BYTES_MAX {
            return Err(damaged(&"a value is too large"));
        }
        let mut part = vec![0; length];
        frame.read_exact(&mut part).map_err(|error| damaged(&error))?;
        Ok(part)
    };
    if next()? != keys::EXTENT {
        return Err(damaged(&"it is not a dump of a history"));
    }
    let extent = next()?;
    Extent::read(&extent)?;
    loop {
        let key = next()?;
        if key.is_empty() {
            break;
        }
        visit(key, next()?)?;
    }
    // The checksum is verified at the end of the frame.
    match frame.read(&mut [0]).map_err(|error| damaged(&error))? {
        0 => Ok(extent),
        _ => Err(damaged(&"something follows its end")),
    }
}
