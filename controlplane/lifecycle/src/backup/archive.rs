//! The cluster backup format: a tar archive, which may be encrypted as a whole.
//!
//! The description comes first, so that it can be read alone. The checksums come last, in
//! `sha256sum` format, so that a truncated file has none.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use kijabi_bucket::Keys;
use ring::digest;
use serde::{Deserialize, Serialize};

use crate::machine::settings::Cluster;

/// The format version. Version 1 has no history.
const VERSION: u32 = 2;
const DESCRIPTION: &str = "cluster.yaml";
const SNAPSHOT: &str = "store.snapshot";
const HISTORY: &str = "history.dump";
const SUMS: &str = "SHA256SUMS";
/// Everything but the snapshot is far smaller.
pub(super) const TEXT_BYTES_MAX: u64 = 1 << 20;
pub(super) const BUFFER_BYTES: usize = 1 << 18;

/// What a restore needs to know about the cluster, besides its keys and its store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Description {
    version: u32,
    /// The version of the program that made the backup.
    pub kijabi: String,
    /// The creation time, in UTC.
    pub time: String,
    /// The machine that made it.
    pub node_name: String,
    pub cluster: Cluster,
    /// Extra SANs of the API servers' certificates.
    #[serde(default)]
    pub cert_extra_sans: Vec<String>,
    /// The cluster whose schedule created the backup, and may prune it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) owner: Option<String>,
    /// The addresses of all API servers; empty in a backup from an earlier release.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) api_servers: Vec<std::net::SocketAddr>,
    /// The keys for which it is encrypted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) recipients: Vec<String>,
}

/// All of a backup but the snapshot.
#[derive(Debug, PartialEq, Eq)]
pub struct Contents {
    pub description: Description,
    /// Other files by name.
    pub(super) files: BTreeMap<String, Vec<u8>>,
}

impl Contents {
    pub fn text(&self, name: &str) -> Option<&str> {
        std::str::from_utf8(self.files.get(name)?).ok()
    }
}

impl Description {
    pub(super) fn new(node_name: &str, cluster: Cluster, cert_extra_sans: Vec<String>) -> Self {
        Self {
            version: VERSION,
            kijabi: env!("CARGO_PKG_VERSION").into(),
            time: kijabi_client::time::now().to_string(),
            node_name: node_name.into(),
            cluster,
            cert_extra_sans,
            owner: None,
            api_servers: Vec::new(),
            recipients: Vec::new(),
        }
    }

    fn parse(text: &[u8]) -> anyhow::Result<Self> {
        /// The fields common to all format versions.
        #[derive(Deserialize)]
        struct Form {
            version: u32,
            #[serde(default)]
            kijabi: String,
        }

        let text = std::str::from_utf8(text)?;
        let form: Form = serde_saphyr::from_str(text)?;
        ensure!(
            form.version <= VERSION,
            "the backup was made by kijabi {} in version {} of its form; this build, {}, reads up to \
             version {VERSION}: use a newer one",
            form.kijabi,
            form.version,
            env!("CARGO_PKG_VERSION")
        );
        Ok(serde_saphyr::from_str(text)?)
    }
}

/// The path of the history dump that accompanies this snapshot.
pub(super) fn history_beside(snapshot: &Path) -> PathBuf {
    snapshot.with_extension("history")
}

/// Writes the backup atomically, readable only by its owner.
pub(super) fn write(
    to: &Path,
    contents: &Contents,
    snapshot: &Path,
    keys: &Keys,
) -> anyhow::Result<()> {
    let written = || {
        let partial = kijabi_files::Partial::private(to)?;
        let file = io::BufWriter::with_capacity(BUFFER_BYTES, partial.file());
        keys.write(file, |to| write_tar(to, contents, snapshot))?;
        anyhow::Ok(partial.persist()?)
    };
    written().with_context(|| format!("cannot write {}", to.display()))
}

fn write_tar(to: &mut dyn Write, contents: &Contents, snapshot: &Path) -> anyhow::Result<()> {
    let mut archive = tar::Builder::new(to);
    let mut sums = String::new();
    let history = File::open(history_beside(snapshot)).ok();
    let description = serde_saphyr::to_string(&contents.description)?;
    add(&mut archive, &mut sums, DESCRIPTION, description.len() as u64, description.as_bytes())?;
    for (name, bytes) in &contents.files {
        add(&mut archive, &mut sums, name, bytes.len() as u64, bytes.as_slice())?;
    }
    let snapshot = File::open(snapshot).context("the store's snapshot")?;
    add(&mut archive, &mut sums, SNAPSHOT, snapshot.metadata()?.len(), snapshot)?;
    if let Some(history) = history {
        add(&mut archive, &mut sums, HISTORY, history.metadata()?.len(), history)?;
    }
    let all = std::mem::take(&mut sums);
    add(&mut archive, &mut sums, SUMS, all.len() as u64, all.as_bytes())?;
    Ok(archive.finish()?)
}

fn add(
    archive: &mut tar::Builder<impl Write>,
    sums: &mut String,
    name: &str,
    bytes: u64,
    from: impl Read,
) -> anyhow::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_size(bytes);
    header.set_mode(0o600);
    header.set_mtime(kijabi_common::clock::wall_ms() / 1_000);
    let mut from = HashingReader::new(from.take(bytes));
    archive.append_data(&mut header, name, &mut from)?;
    ensure!(from.bytes == bytes, "{name} became shorter while it was read");
    writeln!(sums, "{}  {name}", from.sum()).expect("a String takes all");
    Ok(())
}

/// Reads only the description.
pub fn describe(path: &Path) -> anyhow::Result<Description> {
    description_in(open(path, &Keys::default())?, path)
}

/// The description of the backup that begins with these bytes.
pub(super) fn describe_head(head: &[u8]) -> Option<Description> {
    description_in(tar::Archive::new(head), Path::new("")).ok()
}

fn description_in(
    mut archive: tar::Archive<impl Read>,
    path: &Path,
) -> anyhow::Result<Description> {
    let first = archive.entries().ok().and_then(|mut entries| entries.next());
    let is_damaged = matches!(first, Some(Err(_))) && is_encrypted(path);
    ensure!(!is_damaged, truncated(path));
    let first = first.and_then(Result::ok);
    let mut text = Vec::new();
    if let Some(entry) = first.filter(|entry| name_of(entry) == DESCRIPTION) {
        let bytes = entry.size();
        entry.take(TEXT_BYTES_MAX).read_to_end(&mut text).with_context(|| truncated(path))?;
        ensure!(text.len() as u64 == bytes, truncated(path));
    }
    ensure!(
        !text.is_empty(),
        "{} is no backup of a cluster, which `kijabi backup cluster` makes (a store's snapshot alone \
         is for `kijabi backup restore`)",
        path.display()
    );
    Description::parse(&text).with_context(|| format!("in {}", path.display()))
}

/// Reads and checks the whole backup; the store's snapshot goes to the new file `snapshot`.
pub(super) fn unpack(path: &Path, snapshot: &Path) -> anyhow::Result<Contents> {
    read(path, Some(snapshot), &Keys::default())
}

/// Reads and checks the whole backup without writing anything.
pub fn verify(path: &Path) -> anyhow::Result<Contents> {
    verify_with(path, &Keys::default())
}

/// The same for a file that may be encrypted.
pub fn verify_with(path: &Path, keys: &Keys) -> anyhow::Result<Contents> {
    read(path, None, keys)
}

/// Whether a file begins as a cluster backup does.
pub fn is_backup(path: &Path) -> bool {
    head(path).starts_with(DESCRIPTION.as_bytes()) || is_encrypted(path)
}

pub(super) fn is_encrypted(path: &Path) -> bool {
    kijabi_bucket::is_encrypted(&head(path))
}

/// Enough to tell a file's format. It is empty if the file cannot be read.
fn head(path: &Path) -> Vec<u8> {
    let mut head = Vec::new();
    let _ = File::open(path).and_then(|file| file.take(32).read_to_end(&mut head));
    head
}

fn read(path: &Path, snapshot: Option<&Path>, keys: &Keys) -> anyhow::Result<Contents> {
    if is_encrypted(path) {
        // Only a beginning that decrypts shows that the file is whole, but of another kind.
        let mut name = [0; DESCRIPTION.len()];
        let is_whole = open(path, keys)?.into_inner().read_exact(&mut name).is_ok();
        ensure!(
            !is_whole || name == DESCRIPTION.as_bytes(),
            "{} is encrypted, and is no backup of a cluster. If it is a store's snapshot, decrypt it \
             first with `age --decrypt`",
            path.display()
        );
    }
    let description = description_in(open(path, keys)?, path)?;
    let mut archive = open(path, keys)?;
    let (mut files, mut found) = (BTreeMap::new(), String::new());
    for entry in archive.entries().with_context(|| truncated(path))? {
        let mut entry = entry.with_context(|| truncated(path))?;
        let (name, bytes) = (name_of(&entry), entry.size());
        let mut from = HashingReader::new(&mut entry);
        let is_large = name == SNAPSHOT || name == HISTORY;
        if let Some(snapshot) = snapshot.filter(|_| is_large) {
            let file = if name == HISTORY { history_beside(snapshot) } else { snapshot.to_owned() };
            let made = File::options().write(true).create_new(true).mode(0o600).open(&file);
            let mut to = made.with_context(|| format!("cannot create {}", file.display()))?;
            io::copy(&mut from, &mut to).with_context(|| format!("cannot unpack {name}"))?;
        } else if is_large {
            io::copy(&mut from, &mut io::sink()).with_context(|| truncated(path))?;
        } else {
            ensure!(bytes <= TEXT_BYTES_MAX, "{name} in {} is too large", path.display());
            let mut text = Vec::new();
            from.read_to_end(&mut text).with_context(|| truncated(path))?;
            files.insert(name.clone(), text);
        }
        ensure!(from.bytes == bytes, truncated(path));
        if name == SUMS {
            break;
        }
        writeln!(found, "{}  {name}", from.sum()).expect("a String takes all");
    }
    let sums = files.remove(SUMS).with_context(|| truncated(path))?;
    compare(&String::from_utf8_lossy(&sums), &found)
        .with_context(|| format!("{} was altered or damaged", path.display()))?;
    files.remove(DESCRIPTION);
    // A restore needs the end of an encrypted file, too.
    io::copy(&mut archive.into_inner(), &mut io::sink()).with_context(|| truncated(path))?;
    Ok(Contents { description, files })
}

fn compare(wanted: &str, found: &str) -> anyhow::Result<()> {
    if let Some(odd) = found.lines().find(|line| !wanted.lines().any(|wanted| wanted == *line)) {
        let name = odd.split_once("  ").map_or(odd, |(_, name)| name);
        bail!("{name} in it is not what was saved");
    }
    ensure!(wanted == found, "a part of it is missing");
    Ok(())
}

fn open(path: &Path, keys: &Keys) -> anyhow::Result<tar::Archive<impl Read + use<>>> {
    let file = File::open(path).map_err(anyhow::Error::from).and_then(|it| keys.open(it));
    let file = file.with_context(|| format!("cannot read {}", path.display()))?;
    Ok(tar::Archive::new(io::BufReader::with_capacity(BUFFER_BYTES, file)))
}

fn name_of(entry: &tar::Entry<'_, impl Read>) -> String {
    String::from_utf8_lossy(&entry.path_bytes()).into_owned()
}

fn truncated(path: &Path) -> String {
    format!("{} was cut short or damaged: it ends too early", path.display())
}

/// A reader that counts and hashes its bytes.
struct HashingReader<R> {
    from: R,
    hash: digest::Context,
    bytes: u64,
}

impl<R: Read> HashingReader<R> {
    fn new(from: R) -> Self {
        Self { from, hash: digest::Context::new(&digest::SHA256), bytes: 0 }
    }

    fn sum(self) -> String {
        base16ct::lower::encode_string(self.hash.finish().as_ref())
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(buffer)?;
        self.hash.update(&buffer[..read]);
        self.bytes += read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents() -> Contents {
        let cluster = Cluster {
            pod_network_cidr: "172.16.0.0/16".into(),
            service_cidr: "10.96.0.0/16".into(),
            service_dns_domain: "cluster.local".into(),
            node_monitor_grace_period: Some("20s".into()),
            service_account_issuers: vec!["https://issuer".into()],
            control_plane_endpoint: None,
            floating_address: None,
            wireguard: false,
        };
        Contents {
            description: Description::new("m1", cluster, vec!["api.example.org".into()]),
            files: BTreeMap::from([("pki/ca.key".into(), b"a key".to_vec())]),
        }
    }

    #[test]
    fn what_is_read_is_what_was_written_or_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        std::fs::write(at("db"), b"a snapshot").unwrap();
        let written = contents();
        write(&at("whole"), &written, &at("db"), &Keys::default()).unwrap();
        let whole = std::fs::read(at("whole")).unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(at("file"), bytes).unwrap();
            let _ = std::fs::remove_file(at("unpacked"));
            let contents = unpack(&at("file"), &at("unpacked"))?;
            anyhow::Ok((contents, std::fs::read(at("unpacked")).unwrap()))
        };
        let is_right = |read: &(Contents, Vec<u8>)| read.0 == written && read.1 == b"a snapshot";
        assert!(is_right(&read(&whole).unwrap()));

        // A tar archive ends with two empty blocks.
        let end = whole.len() - 1_024;
        for length in (0..end - 512).step_by(101).chain([end - 512, end - 400]) {
            let error = read(&whole[..length]).map(|_| length).unwrap_err().to_string();
            assert!(error.contains("cut short") || error.contains("is no backup"), "{error}");
        }
        for at in (0..whole.len()).step_by(7) {
            let mut altered = whole.clone();
            altered[at] ^= 1;
            // Block padding is not checked.
            assert!(read(&altered).map_or(true, |read| is_right(&read)), "byte {at}");
        }
    }

    #[test]
    fn a_newer_form_and_another_file_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let (file, db) = (folder.path().join("file"), folder.path().join("db"));
        std::fs::write(&db, [0; 2_048]).unwrap();
        assert!(describe(&db).unwrap_err().to_string().contains("kijabi backup restore"));
        let mut newer = contents();
        newer.description.version = 3;
        write(&file, &newer, &db, &Keys::default()).unwrap();
        let error = format!("{:#}", describe(&file).unwrap_err());
        assert!(error.contains("reads up to version 2: use a newer one"), "{error}");
    }
}
