//! Certificates, keys and revocation lists from files.
//!
//! Owns: reading them, within bounds. Must not know: what they are used for.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kijabi_net::x509::{Authorities, Unusable};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use x509_parser::prelude::{CertificateRevocationList, FromDer as _};

use crate::limits::TLS_FILE_BYTES_MAX;

/// Why a file cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error("open {}: {why}", path.display())]
    Open { path: PathBuf, why: String },
    #[error("{}: {why}", path.display())]
    Unusable { path: PathBuf, why: String },
}

pub(super) fn unusable(path: &Path, why: impl ToString) -> LoadError {
    LoadError::Unusable { path: path.to_owned(), why: why.to_string() }
}

fn read(path: &Path) -> Result<Vec<u8>, LoadError> {
    let open = |error: std::io::Error| {
        let why = match error.kind() {
            std::io::ErrorKind::NotFound => "no such file or directory".into(),
            std::io::ErrorKind::PermissionDenied => "permission denied".into(),
            _ => error.to_string(),
        };
        LoadError::Open { path: path.to_owned(), why }
    };
    if std::fs::metadata(path).map_err(open)?.len() > TLS_FILE_BYTES_MAX {
        return Err(unusable(path, format!("larger than {TLS_FILE_BYTES_MAX} bytes")));
    }
    std::fs::read(path).map_err(open)
}

/// A private key. Go, too, goes by what is in the file and not by what it is called there.
pub(super) fn secret(path: &Path) -> Result<PrivateKeyDer<'static>, LoadError> {
    let bytes = read(path)?;
    let secret = PrivateKeyDer::from_pem_slice(&bytes).map_err(|error| {
        let is_locked = bytes.windows(LOCKED.len()).any(|window| window == LOCKED);
        let why = if is_locked { "it is encrypted".into() } else { error.to_string() };
        unusable(path, format!("no private key: {why}"))
    })?;
    let known = PrivateKeyDer::try_from(secret.secret_der().to_vec());
    Ok(known.unwrap_or(secret))
}

/// Stands in the file of a key that needs a password.
const LOCKED: &[u8] = b"ENCRYPTED";

/// All certificates in a file; at least one.
pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, LoadError> {
    let bytes = read(path)?;
    let chain: Vec<_> = CertificateDer::pem_slice_iter(&bytes)
        .collect::<Result<_, _>>()
        .map_err(|error| unusable(path, error))?;
    if chain.is_empty() {
        return Err(unusable(path, "failed to find any PEM data in certificate input"));
    }
    Ok(chain)
}

/// The CAs in a file. One that cannot be used is said now, and not when the first client is refused.
pub(super) fn authorities(path: &Path) -> Result<Authorities, LoadError> {
    let (mut authorities, mut objections) = (Authorities::default(), Vec::new());
    for certificate in &certificates(path)? {
        match authorities.trust(certificate) {
            Ok(()) => {}
            Err(Unusable::Unsupported(why)) => objections.push(why),
            Err(malformed) => return Err(unusable(path, malformed)),
        }
    }
    if authorities.is_empty() {
        return Err(unusable(path, objections.join("; ")));
    }
    for why in objections {
        tracing::warn!(path = %path.display(), why, "ignoring a CA certificate");
    }
    Ok(authorities)
}

/// The serial numbers of certificates that count no more. Like etcd, and unlike the standard, this
/// asks neither who issued the list nor whether it is current: the file is the operator's word.
pub(super) fn revoked(path: &Path) -> Result<BTreeSet<Vec<u8>>, LoadError> {
    let bytes = read(path)?;
    let mut lists: Vec<Vec<u8>> = CertificateRevocationListDer::pem_slice_iter(&bytes)
        .filter_map(Result::ok)
        .map(|list| list.as_ref().to_vec())
        .collect();
    if lists.is_empty() {
        lists.push(bytes);
    }
    let mut serials = BTreeSet::new();
    for list in lists {
        let (_, list) = CertificateRevocationList::from_der(&list)
            .map_err(|error| unusable(path, format!("no revocation list: {error}")))?;
        serials.extend(list.iter_revoked_certificates().map(|entry| serial(entry.raw_serial())));
    }
    Ok(serials)
}

/// A serial number without the zeros in front of it.
pub(super) fn serial(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().copied().skip_while(|byte| *byte == 0).collect()
}
