//! Corrupts a file of a stopped member.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::schedule::{File, Harm};

const PAGE: [u8; 4096] = [0; 4096];

/// Damages the file below `directory` that `number` selects, and says what was done.
pub fn damage(directory: &Path, kind: File, harm: Harm, number: usize) -> io::Result<String> {
    let mut files = Vec::new();
    collect(directory, kind, &mut files)?;
    files.sort();
    let path = files.get(number % files.len().max(1)).ok_or(io::ErrorKind::NotFound)?;
    let mut bytes = fs::read(path)?;
    // A log segment ends in zeros that hold nothing yet.
    let blank = bytes.rchunks_exact(PAGE.len()).take_while(|page| **page == PAGE).count();
    let written = &bytes[..bytes.len() - blank * PAGE.len()];
    let used = written.iter().rposition(|byte| *byte != 0).unwrap_or(0) + 1;
    let offset = number / 8 % used;
    match harm {
        Harm::Flip => {
            bytes[offset] ^= 1 << (number % 8);
            fs::write(path, bytes)?;
        }
        Harm::Cut => fs::write(path, &bytes[..offset])?,
        Harm::Empty => fs::write(path, b"")?,
        Harm::Remove => fs::remove_file(path)?,
    }
    Ok(format!("{harm:?} {}, offset {offset} of {used}", path.display()))
}

fn collect(directory: &Path, kind: File, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let (path, metadata) = (entry.path(), entry.metadata()?);
        let ends = |ending: &str| path.extension().is_some_and(|it| it == ending);
        let fits = match kind {
            File::Log => ends("wal"),
            File::State => ends("sst") || entry.file_name().to_string_lossy().contains("MANIFEST"),
            File::Any => true,
        };
        if metadata.is_dir() {
            collect(&path, kind, files)?;
        } else if fits && metadata.len() > 0 {
            files.push(path);
        }
    }
    Ok(())
}
