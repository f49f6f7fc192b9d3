//! Environment variables from a file in an `emptyDir` volume (`fileKeyRef`, KEP-3721).
//!
//! The pod writes the file, so it is opened beneath its volume only and read up to a bound.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;
use std::path::Path;

use k8s_openapi::api::core::v1::FileKeySelector;
use rustix::fs::{Mode, OFlags, ResolveFlags};

use crate::limits::ENV_FILE_BYTES_MAX;
use crate::volume::Places;

/// The value that `selector` names; `None` if it is optional and the file or the key is missing.
pub(super) fn value(places: &Places, selector: &FileKeySelector) -> Result<Option<String>, String> {
    let FileKeySelector { key, path, volume_name, optional } = selector;
    let volume =
        places.get(volume_name).ok_or_else(|| format!("volume {volume_name:?} is not mounted"))?;
    let text = match read(volume, path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        other => other.map_err(|error| format!("couldn't read env file {path:?}: {error}"))?,
    };
    match find(&text, key).map_err(|why| format!("couldn't parse env file {path:?}: {why}"))? {
        None if *optional != Some(true) => {
            Err(format!("environment variable key {key:?} not found in file {path:?}"))
        }
        found => Ok(found.map(str::to_owned)),
    }
}

fn read(volume: &Path, path: &str) -> io::Result<String> {
    // O_PATH first: really opening a FIFO would block, and opening a device may have effects.
    let (flags, beneath) =
        (OFlags::PATH | OFlags::CLOEXEC, ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS);
    let found =
        File::from(rustix::fs::openat2(File::open(volume)?, path, flags, Mode::empty(), beneath)?);
    let metadata = found.metadata()?;
    if !metadata.is_file() || metadata.len() > ENV_FILE_BYTES_MAX {
        return Err(io::Error::other("not a regular file, or too large"));
    }
    let file = File::open(format!("/proc/self/fd/{}", found.as_raw_fd()))?;
    let mut bytes = Vec::new();
    file.take(ENV_FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(super::env::as_text(&bytes))
}

/// Looks `key` up among `NAME='value'` entries. A value is literal and may span lines.
fn find<'a>(mut text: &'a str, key: &str) -> Result<Option<&'a str>, &'static str> {
    loop {
        text = text.trim_start();
        if text.is_empty() {
            return Ok(None);
        }
        if text.starts_with('#') {
            text = text.split_once('\n').map_or("", |(_, rest)| rest);
            continue;
        }
        let (name, rest) = text.split_once('=').ok_or("missing '='")?;
        let quoted = rest.strip_prefix('\'').and_then(|it| it.split_once('\''));
        let (value, rest) = quoted.ok_or("values must be enclosed in single quotes")?;
        if name == key {
            return Ok(Some(value));
        }
        text = rest;
    }
}
