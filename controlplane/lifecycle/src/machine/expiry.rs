//! Tracks certificate expiry. A certificate is renewed when it has less than 30 days left, or was
//! issued while the clock was ahead.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use kijabi_common::clock;
use x509_parser::extensions::GeneralName;

/// How often the certificate files are checked.
const POLL_INTERVAL: Duration = Duration::from_secs(3_600);
/// How often the clock is checked, because it may jump.
const CLOCK_INTERVAL: Duration = Duration::from_secs(5);
/// The remaining validity below which a certificate is renewed.
const LEFT_MIN_SECONDS: u64 = 30 * 86_400;
/// The remaining validity below which a renewal no longer waits for other machines.
const URGENT_SECONDS: u64 = 86_400;

/// A certificate on this machine.
#[derive(Debug, PartialEq, Eq)]
pub struct Certificate {
    pub path: PathBuf,
    /// Seconds since 1970.
    pub not_after: u64,
    not_before: i64,
    pub is_authority: bool,
    /// Whether Kijabi issued it.
    pub is_generated: bool,
    addresses: Vec<Vec<u8>>,
    subject: Vec<u8>,
    issuer: Vec<u8>,
}

impl Certificate {
    /// Whether it is renewed automatically: a leaf signed by one of the machine's CAs.
    pub fn is_renewed(&self, all: &[Self]) -> bool {
        let is_issuer = |ca: &Self| ca.is_authority && ca.subject == self.issuer;
        !self.is_authority && (self.is_generated || all.iter().any(is_issuer))
    }
}

/// Resolves once one of the machine's certificates needs renewal.
pub async fn due(data: &Path) {
    let mut looked = clock::wall_ms() / 1_000;
    loop {
        tokio::time::sleep(CLOCK_INTERVAL).await;
        let now = clock::wall_ms() / 1_000;
        if (looked..looked + POLL_INTERVAL.as_secs()).contains(&now) {
            continue;
        }
        looked = now;
        if needs_renewal(data, now + LEFT_MIN_SECONDS) {
            return;
        }
    }
}

/// Resolves once a renewal cannot wait any longer.
pub async fn overdue(data: &Path) {
    while !needs_renewal(data, clock::wall_ms() / 1_000 + URGENT_SECONDS) {
        tokio::time::sleep(CLOCK_INTERVAL).await;
    }
}

fn needs_renewal(data: &Path, by_second: u64) -> bool {
    let all = all(data);
    let ends = |it: &Certificate| it.is_renewed(&all) && it.not_after < by_second;
    all.iter().any(ends) || postdated(&all).next().is_some()
}

fn not_yet_valid(all: &[Certificate]) -> impl Iterator<Item = &Certificate> {
    let now = (clock::wall_ms() / 1_000) as i64;
    all.iter().filter(move |it| it.not_before > now)
}

/// The certificates issued here while the clock was ahead. If not even the CAs are valid yet, the
/// clock is behind instead, and reissuing would not help.
fn postdated(all: &[Certificate]) -> impl Iterator<Item = &Certificate> {
    let is_plausible = check_clock(all).is_ok();
    not_yet_valid(all).filter(move |it| is_plausible && it.is_generated)
}

/// Removes postdated certificates, so that startup issues them again.
pub fn remove_postdated(data: &Path) -> anyhow::Result<()> {
    for Certificate { path, .. } in postdated(&all(data)) {
        tracing::warn!(path = %path.display(), "replacing a certificate that is not yet valid");
        std::fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

/// Fails if the clock shows a time before a CA was made.
pub fn check_clock(all: &[Certificate]) -> anyhow::Result<()> {
    match not_yet_valid(all).find(|it| it.is_authority) {
        Some(ca) => anyhow::bail!(too_early(ca, "kijabi certs renew, then kijabi certs rotate-ca")),
        None => Ok(()),
    }
}

/// What to say if any certificate is not yet valid.
pub fn clock_problem(all: &[Certificate]) -> Option<String> {
    let of_ca = check_clock(all).err().map(|error| error.to_string());
    of_ca.or_else(|| not_yet_valid(all).next().map(|it| too_early(it, "kijabi certs renew")))
}

fn too_early(certificate: &Certificate, remedy: &str) -> String {
    format!(
        "{} is not yet valid: it begins {}, and this machine's clock shows {:.0}. Set the clock; if \
         it is right: {remedy}",
        certificate.path.display(),
        jiff::Timestamp::from_second(certificate.not_before).unwrap_or_default(),
        kijabi_client::time::now()
    )
}

/// Whether the certificate in this file is missing, unreadable or about to expire.
pub fn is_due(path: &Path, now_seconds: u64) -> bool {
    read(path).is_none_or(|certificate| certificate.not_after < now_seconds + LEFT_MIN_SECONDS)
}

/// Whether the file has a certificate that has not expired.
pub fn is_valid(path: &Path) -> bool {
    read(path).is_some_and(|certificate| certificate.not_after > clock::wall_ms() / 1_000)
}

/// Whether the certificate in this file is for this address.
pub(crate) fn has_address(path: &Path, address: IpAddr) -> bool {
    let bytes = kijabi_common::ip::octets(address);
    read(path).is_some_and(|certificate| certificate.addresses.contains(&bytes))
}

/// All certificates in the data directory.
pub fn all(data: &Path) -> Vec<Certificate> {
    let folders = ["pki", "pki/etcd", "node"].map(|folder| data.join(folder));
    let entries = folders.iter().flat_map(std::fs::read_dir).flatten().flatten();
    let mut found: Vec<Certificate> = entries.filter_map(|entry| read(&entry.path())).collect();
    found.sort_by(|a, b| a.path.cmp(&b.path));
    found
}

/// The first certificate in a file.
fn read(path: &Path) -> Option<Certificate> {
    if !matches!(path.extension()?.to_str()?, "crt" | "pem") {
        return None;
    }
    let text = std::fs::read_to_string(path).ok()?;
    let der = super::pem::certificates(&text).ok()?.into_iter().next()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
    let names = certificate.subject_alternative_name().ok().flatten();
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let addresses = names.filter_map(|name| match name {
        GeneralName::IPAddress(bytes) => Some(bytes.to_vec()),
        _ => None,
    });
    Some(Certificate {
        addresses: addresses.collect(),
        path: path.to_owned(),
        not_after: u64::try_from(certificate.validity().not_after.timestamp()).ok()?,
        not_before: certificate.validity().not_before.timestamp(),
        is_authority: certificate.is_ca(),
        is_generated: kijabi_pki::is_generated(&certificate),
        subject: certificate.subject().as_raw().to_vec(),
        issuer: certificate.issuer().as_raw().to_vec(),
    })
}
