//! Extracts the binary from a release file: an archive, a Debian package or the bare executable.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use ring::digest;
use serde::{Deserialize, Serialize};

/// The maximum file size, packed or unpacked.
pub(crate) const BYTES_MAX: u64 = 1 << 30;
/// 64 bits, little-endian.
const ELF: &[u8] = b"\x7fELF\x02\x01";
const GZIP: &[u8] = b"\x1f\x8b";
const DEBIAN: &[u8] = b"!<arch>\n";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// SHA-256, in hexadecimal.
    pub digest: String,
    pub architecture: String,
}

fn starts_with(path: &Path, magic: &[u8]) -> bool {
    let mut head = vec![0; magic.len()];
    File::open(path).and_then(|file| file.read_exact_at(&mut head, 0)).is_ok() && head == magic
}

pub fn is_package(path: &Path) -> bool {
    starts_with(path, DEBIAN)
}

/// Copies the binary to `to`. Fails if the file is truncated.
pub fn unpack(path: &Path, to: &mut dyn Write) -> anyhow::Result<Program> {
    let found = path.metadata()?;
    ensure!(found.is_file() && found.len() <= BYTES_MAX, "it is not a file of at most 1 GiB");
    let mut file = File::open(path)?;
    if starts_with(path, GZIP) {
        from_archive(&mut flate2::read::GzDecoder::new(file), to)
    } else if is_package(path) {
        let mut command = Command::new("dpkg-deb");
        command
            .args(["--fsys-tarfile", "-"])
            .stdin(file)
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut child = command.spawn().context("cannot run dpkg-deb")?;
        let program = from_archive(&mut child.stdout.take().context("a pipe")?, to);
        let is_whole = child.wait()?.success();
        ensure!(is_whole || program.is_err(), "the package is damaged or cut short");
        program
    } else {
        from_program(&mut file, to)
    }
}

fn from_archive(from: &mut dyn Read, to: &mut dyn Write) -> anyhow::Result<Program> {
    find_program(from, to)
        .context("the archive is damaged or cut short")?
        .context("it has no bin/kijabi")
}

fn find_program(from: &mut dyn Read, to: &mut dyn Write) -> anyhow::Result<Option<Program>> {
    let (mut archive, mut program) = (tar::Archive::new(from.take(BYTES_MAX)), None);
    for entry in archive.entries()?.raw(true) {
        let mut entry = entry?;
        if entry.path()?.ends_with("bin/kijabi") {
            program = Some(from_program(&mut entry, to)?);
            break;
        }
    }
    // The checksum is at the end.
    let mut rest = archive.into_inner();
    std::io::copy(&mut rest, &mut std::io::sink())?;
    ensure!(rest.limit() > 0, "it unpacks to over 1 GiB");
    Ok(program)
}

fn from_program(from: &mut dyn Read, to: &mut dyn Write) -> anyhow::Result<Program> {
    let mut header = [0; 64];
    if from.read_exact(&mut header).is_err() || !header.starts_with(ELF) {
        bail!("expected a 64-bit Linux program, or the .tar.gz or .deb of a release");
    }
    let field = |at: usize, bytes: usize| {
        header[at..][..bytes].iter().rfold(0, |sum, byte| (sum << 8) | u64::from(*byte))
    };
    let architecture = match field(18, 2) {
        62 => "amd64".to_owned(),
        183 => "arm64".to_owned(),
        other => format!("ELF machine {other}"),
    };
    // The section header table is at the end of an ELF file.
    let end = field(40, 8).saturating_add(field(58, 2) * field(60, 2));
    let (digest, length) = copy(&mut header.chain(from), to)?;
    ensure!(length >= end, "the program is cut short: {length} of {end} bytes");
    Ok(Program { digest, architecture })
}

/// The SHA-256 of a whole file, in hexadecimal.
pub fn digest(path: &Path) -> std::io::Result<String> {
    Ok(copy(&mut File::open(path)?, &mut std::io::sink())?.0)
}

/// Returns the SHA-256 and the length of what was copied.
pub fn copy(from: &mut dyn Read, to: &mut dyn Write) -> std::io::Result<(String, u64)> {
    let (mut hash, mut buffer, mut length) =
        (digest::Context::new(&digest::SHA256), vec![0; 1 << 18], 0);
    while let count @ 1.. = from.read(&mut buffer)? {
        hash.update(&buffer[..count]);
        to.write_all(&buffer[..count])?;
        length += count as u64;
    }
    Ok((base16ct::lower::encode_string(hash.finish().as_ref()), length))
}
