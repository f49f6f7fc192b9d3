//! Normalises the encoding and line endings of configuration files.
//!
//! Go's YAML reader accepts UTF-16 with a byte order mark and ignores an empty last document, so
//! files that work with etcd and Kubernetes must work here.

use std::io::{self, Read as _};
use std::path::Path;

use serde::{Deserialize, Deserializer};

/// Largest configuration file.
pub const BYTES_MAX: u64 = 16 << 20;

/// Reads a file and [`decode`]s it.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        let why = format!("the file is larger than {} MiB", BYTES_MAX >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    decode(&bytes).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
}

/// Converts line endings to LF, and strips the byte order mark and trailing empty YAML documents.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let mut text = text.replace("\r\n", "\n").replace('\r', "\n");
    if is_malformed {
        let line = text.lines().take_while(|it| !it.contains(char::REPLACEMENT_CHARACTER)).count();
        return Err(format!("line {} is not valid {}", line + 1, encoding.name()));
    }
    text.truncate(end_of_content(&text));
    Ok(text)
}

/// For `deserialize_with`: a section that is blank or `null` is empty, as it is in Go.
pub fn or_empty<'de, D, T>(section: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Option::deserialize(section).map(Option::unwrap_or_default)
}

/// The offset of the first `---` that is followed only by comments and further separators.
fn end_of_content(text: &str) -> usize {
    let (mut end, mut start) = (text.len(), text.len());
    for line in text.split_inclusive('\n').rev() {
        start -= line.len();
        let is_blank = |rest: &str| rest.trim().is_empty() || rest.trim_start().starts_with('#');
        match line.strip_prefix("---") {
            Some(rest) if is_blank(rest) && !rest.starts_with('#') => end = start,
            _ if is_blank(line) => {}
            _ => break,
        }
    }
    end
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: &str = "a: é\nb: |\n  ---\n";

    #[test]
    fn every_way_to_save_a_file_reads_alike() {
        let windows = CLEAN.replace('\n', "\r\n");
        let marked = format!("\u{feff}{windows}");
        let wide = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
        for saved in [
            CLEAN.as_bytes().to_vec(),
            CLEAN.replace('\n', "\r").into_bytes(),
            windows.clone().into_bytes(),
            marked.clone().into_bytes(),
            wide(u16::to_le_bytes),
            wide(u16::to_be_bytes),
            format!("{CLEAN}---").into_bytes(),
            format!("{CLEAN}--- # end\n\n# nothing\n---\n").into_bytes(),
        ] {
            assert_eq!(decode(&saved).as_deref(), Ok(CLEAN), "{saved:?}");
        }
        assert_eq!(decode(b"---\r# etcd\rname: a\r").unwrap(), "---\n# etcd\nname: a\n");
        assert_eq!(decode(b"---\na: 1\n---\nb: 2\n").unwrap(), "---\na: 1\n---\nb: 2\n");
    }

    #[test]
    fn other_encodings_and_endless_files_are_refused() {
        assert_eq!(decode(b"a: 1\n# caf\xe9\n").unwrap_err(), "line 2 is not valid UTF-8");
        assert_eq!(decode(b"\xff\xfea").unwrap_err(), "line 1 is not valid UTF-16LE");
        assert_eq!(read("/dev/zero").unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }
}
