//! When certificates end.
//!
//! Owns: reading their last day, and the rule by which they are made anew: with less than a twelfth
//! of a year left, as at a start.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kijabi_common::clock;
use x509_parser::extensions::GeneralName;

/// How often the files are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(3_600);
/// Life that a certificate must have left.
const LEFT_MIN_SECONDS: u64 = 30 * 86_400;

/// A certificate on this machine.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Certificate {
    pub(crate) path: PathBuf,
    /// Seconds since 1970.
    pub(crate) not_after: u64,
    pub(crate) is_authority: bool,
    /// Whether Kijabi issued it.
    pub(crate) is_generated: bool,
    addresses: Vec<Vec<u8>>,
    subject: Vec<u8>,
    issuer: Vec<u8>,
}

impl Certificate {
    /// Whether it renews itself: it is no CA, and one of the machine's CAs has signed it.
    pub(crate) fn is_renewed(&self, all: &[Self]) -> bool {
        let is_issuer = |ca: &Self| ca.is_authority && ca.subject == self.issuer;
        !self.is_authority && (self.is_generated || all.iter().any(is_issuer))
    }
}

/// Resolves once one of the machine's certificates has to be made anew.
pub(crate) async fn due(data: &Path) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let now = clock::wall_ms() / 1_000;
        let all = all(data);
        let ends = |it: &Certificate| it.is_renewed(&all) && it.not_after < now + LEFT_MIN_SECONDS;
        if all.iter().any(ends) {
            return;
        }
    }
}

/// Whether the certificate in this file is missing, unreadable or near its end.
pub(crate) fn is_due(path: &Path, now_seconds: u64) -> bool {
    read(path).is_none_or(|certificate| certificate.not_after < now_seconds + LEFT_MIN_SECONDS)
}

/// Whether the file has a certificate that has not expired.
pub(crate) fn is_valid(path: &Path) -> bool {
    read(path).is_some_and(|certificate| certificate.not_after > clock::wall_ms() / 1_000)
}

/// Whether the certificate in this file is for this address.
pub(crate) fn has_address(path: &Path, address: IpAddr) -> bool {
    let bytes = match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    read(path).is_some_and(|certificate| certificate.addresses.contains(&bytes))
}

/// The certificates of the machine with this data folder.
pub(crate) fn all(data: &Path) -> Vec<Certificate> {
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
        is_authority: certificate.is_ca(),
        is_generated: kijabi_pki::is_generated(&certificate),
        subject: certificate.subject().as_raw().to_vec(),
        issuer: certificate.issuer().as_raw().to_vec(),
    })
}
