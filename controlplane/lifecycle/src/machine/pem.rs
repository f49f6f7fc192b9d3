//! Parses PEM certificates.

use anyhow::Context as _;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

/// The certificates in a text, in DER; at least one.
pub fn certificates(text: &str) -> anyhow::Result<Vec<Vec<u8>>> {
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let read = read.context("the certificates cannot be read")?;
    anyhow::ensure!(!read.is_empty(), "there is no certificate");
    Ok(read.into_iter().map(|certificate| certificate.to_vec()).collect())
}
