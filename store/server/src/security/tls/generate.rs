//! Generates self-signed certificates for `--auto-tls` and `--peer-auto-tls`.
//!
//! As in etcd, they are kept in the data directory and reused, even after they expire.

use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use kijabi_common::{clock, rng};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, SerialNumber,
};

use super::load::LoadError;
use super::{TlsError, config_error};

const DAY_MS: i64 = 24 * 3600 * 1000;

/// The paths of the certificate and key in `dir`, which are generated if missing.
pub(super) fn certificate(
    dir: &Path,
    hosts: &[String],
    years: u32,
) -> Result<(PathBuf, PathBuf), TlsError> {
    let (cert, key) = (dir.join("cert.pem"), dir.join("key.pem"));
    if cert.exists() && key.exists() {
        return Ok((cert, key));
    }
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|error| io_error(dir, &error))?;
    let key_pair = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .map_err(|error| config_error("key", &error))?;
    let params = params(hosts, years)?;
    let certificate =
        params.self_signed(&key_pair).map_err(|error| config_error("certificate", &error))?;
    write(&key, &key_pair.serialize_pem())?;
    write(&cert, &certificate.pem())?;
    tracing::warn!(path = %cert.display(), "automatically generate certificates");
    Ok((cert, key))
}

fn params(hosts: &[String], years: u32) -> Result<CertificateParams, TlsError> {
    let mut params = CertificateParams::new(hosts.to_vec())
        .map_err(|error| config_error("self-signed certificate", &error))?;
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, "etcd");
    params.distinguished_name = name;
    let mut serial = [0; 16];
    rng::fill(&mut serial);
    // A serial number must be positive.
    serial[0] &= 0x7f;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let now = clock::wall_ms() as i64;
    let (year, month, day) = date(now.saturating_sub(DAY_MS))?;
    params.not_before = rcgen::date_time_ymd(year, month, day);
    let (year, month, day) =
        date(now.saturating_add(i64::from(years).saturating_mul(365 * DAY_MS)))?;
    params.not_after = rcgen::date_time_ymd(year, month, day);
    Ok(params)
}

/// The UTC date of a timestamp.
fn date(wall_ms: i64) -> Result<(i32, u8, u8), TlsError> {
    let at = jiff::Timestamp::from_millisecond(wall_ms)
        .map_err(|error| config_error("validity of a self-signed certificate", &error))?;
    let at = at.to_zoned(jiff::tz::TimeZone::UTC);
    Ok((at.year().into(), at.month().unsigned_abs(), at.day().unsigned_abs()))
}

fn write(path: &Path, text: &str) -> Result<(), TlsError> {
    let mut options = std::fs::OpenOptions::new();
    let opened = options.write(true).create(true).truncate(true).mode(0o600).open(path);
    opened
        .and_then(|mut file| file.write_all(text.as_bytes()))
        .map_err(|error| io_error(path, &error))
}

fn io_error(path: &Path, error: &std::io::Error) -> TlsError {
    LoadError::Unusable { path: path.to_owned(), reason: error.to_string() }.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_is_on_the_curve_with_the_fastest_handshakes() {
        let directory = tempfile::tempdir().unwrap();
        let (_, key) = certificate(directory.path(), &["localhost".to_owned()], 1).unwrap();
        let key = KeyPair::from_pem(&std::fs::read_to_string(key).unwrap()).unwrap();
        assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }
}
