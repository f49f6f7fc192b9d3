//! Brings archives into containerd's image store, without a registry.
//!
//! Importing is not part of CRI, so this runs `ctr`, which comes with containerd.

use std::path::Path;
use std::process::Stdio;

use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::Error;
use crate::command::version::Version;
use crate::command::{command, require};
use crate::packages::Package;
use crate::runtime::cri::Cri;

/// The first bytes of compressed archives, and the program that unpacks each.
const COMPRESSIONS: [(&[u8], &str); 5] = [
    (b"\x1f\x8b", "gzip"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"BZh", "bzip2"),
    (b"\xfd7zXZ\0", "xz"),
    (b"\x04\x22\x4d\x18", "lz4"),
];

/// Imports into the containerd that an agent runs under `data_dir`.
pub async fn import_into(data_dir: &Path, tar: &[u8]) -> Result<(), Error> {
    import(&crate::paths::Paths::new(data_dir).socket, tar, None).await.map(drop)
}

/// Imports a Docker or OCI archive, compressed or not, and returns the names of its images.
/// `repository` completes the names of an OCI archive that has only tags.
pub async fn import(
    socket: &Path,
    mut archive: impl AsyncRead + Unpin,
    repository: Option<&str>,
) -> Result<Vec<String>, Error> {
    let mut ctr = ctr(socket, repository).await?;
    let mut start = Vec::new();
    (&mut archive).take(6).read_to_end(&mut start).await.map_err(Error::file("the archive"))?;
    let program = COMPRESSIONS.iter().find(|(magic, _)| start.starts_with(magic)).map(|it| it.1);
    let mut unpacker = program.map(unpacker).transpose()?;
    let stdin = match unpacker.as_mut().and_then(|child| child.stdout.take()) {
        Some(unpacked) => TryInto::<Stdio>::try_into(unpacked).map_err(Error::file("ctr"))?,
        None => Stdio::piped(),
    };
    let mut importer = ctr.stdin(stdin).spawn().map_err(Error::file("ctr"))?;
    // It holds the pipe's reading end, and the unpacker would block on it if ctr gave up.
    drop(ctr);
    let mut input = unpacker.as_mut().unwrap_or(&mut importer).stdin.take().expect("it is piped");
    let feed = async move {
        let mut whole =
            tokio::io::BufReader::with_capacity(1 << 20, start.as_slice().chain(archive));
        tokio::io::copy_buf(&mut whole, &mut input).await
    };
    let unpacked = async { unpacker?.wait_with_output().await.ok() };
    let (fed, unpacked, output) = tokio::join!(feed, unpacked, importer.wait_with_output());
    let output = output.map_err(Error::file("ctr"))?;
    crate::runtime::durable::sync_soon(socket);
    let failed = |command: &str, said: &[u8]| {
        let reason = String::from_utf8_lossy(said).trim().to_owned();
        Error::Host(kijabi_network::Error::Command { command: command.to_owned(), reason })
    };
    match (fed, unpacked) {
        // If the program stops reading, its own error explains why.
        (Err(error), _) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(Error::file("the archive")(error))
        }
        (_, Some(it)) if it.status.code().is_some_and(|code| code != 0) => {
            Err(failed("decompressing", &it.stderr))
        }
        _ if !output.status.success() => Err(failed("ctr images import", &output.stderr)),
        _ => names(&String::from_utf8_lossy(&output.stdout)),
    }
}

async fn ctr(socket: &Path, repository: Option<&str>) -> Result<tokio::process::Command, Error> {
    require("ctr", Package::Containerd.hint())?;
    let mut ctr = command("ctr");
    // CRI sees this namespace only.
    ctr.arg("--address").arg(socket).args(["--namespace", "k8s.io", "images", "import"]);
    if let Some(snapshotter) = Cri::connect(socket).snapshotter().await? {
        ctr.args(["--snapshotter", &snapshotter]);
    }
    if Version::of("ctr").await?.is_2_or_later() {
        // The transfer service unpacks for overlayfs only.
        ctr.arg("--local");
    }
    ctr.args(repository.map(|name| format!("--base-name={name}")));
    ctr.arg("-").stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    Ok(ctr)
}

fn unpacker(program: &'static str) -> Result<tokio::process::Child, Error> {
    require(program, "it is needed to decompress this archive")?;
    let mut unpacker = command(program);
    unpacker.arg("-dc").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    unpacker.kill_on_drop(true).spawn().map_err(Error::file(program))
}

/// ctr prints `unpacking NAME (DIGEST)...done` for each image.
fn names(output: &str) -> Result<Vec<String>, Error> {
    let names = output.lines().filter_map(|it| it.strip_prefix("unpacking ")?.split(' ').next());
    let names: Vec<String> = names.map(str::to_owned).collect();
    if names.is_empty() {
        let text = "the archive names no image for this machine; save it by name, not by id";
        return Err(Error::config(text.to_owned()));
    }
    Ok(names)
}
