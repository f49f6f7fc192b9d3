//! A certificate authority for tests.

use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber, date_time_ymd,
};

/// The names of this machine, for a server's certificate.
pub const LOCAL_HOSTS: &[&str] = &["127.0.0.1", "localhost"];

/// A CA that writes its files into a directory.
pub struct Authority {
    dir: PathBuf,
    file: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate and its key in files.
#[derive(Clone)]
pub struct CertFiles {
    /// The certificate, as PEM.
    pub cert: PathBuf,
    /// Its key, as PEM.
    pub key: PathBuf,
}

/// What is wrong with a certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Defect {
    None,
    Expired,
    NotYetValid,
    ServerAuthOnly,
    CodeSigningOnly,
}

impl Authority {
    /// Makes a CA with this common name.
    pub fn new(dir: &Path, name: &str) -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name = subject_name(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().unwrap();
        let cert = params.self_signed(&key).unwrap();
        std::fs::create_dir_all(dir).unwrap();
        let file = dir.join(format!("{name}.crt"));
        write_atomically(&file, cert.pem());
        Self { dir: dir.to_owned(), file, issuer: Issuer::new(params, key) }
    }

    /// The file with its own certificate.
    pub fn file(&self) -> PathBuf {
        self.file.clone()
    }

    /// Issues a certificate for a name, addresses and hosts.
    pub fn issue(&self, name: &str, serial: u64, hosts: &[&str], defect: Defect) -> CertFiles {
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name = subject_name(name);
        params.serial_number = Some(SerialNumber::from(serial));
        use ExtendedKeyUsagePurpose as Usage;
        params.extended_key_usages = match defect {
            Defect::ServerAuthOnly => vec![Usage::ServerAuth],
            Defect::CodeSigningOnly => vec![Usage::CodeSigning],
            _ => vec![Usage::ServerAuth, Usage::ClientAuth],
        };
        (params.not_before, params.not_after) = match defect {
            Defect::Expired => (date_time_ymd(2001, 1, 1), date_time_ymd(2002, 1, 1)),
            Defect::NotYetValid => (date_time_ymd(2901, 1, 1), date_time_ymd(2902, 1, 1)),
            _ => (date_time_ymd(2001, 1, 1), date_time_ymd(2901, 1, 1)),
        };
        let key = KeyPair::generate().unwrap();
        let cert = params.signed_by(&key, &self.issuer).unwrap();
        let pair = CertFiles {
            cert: self.dir.join(format!("{name}-{serial}.crt")),
            key: self.dir.join(format!("{name}-{serial}.key")),
        };
        write_atomically(&pair.cert, cert.pem());
        write_atomically(&pair.key, key.serialize_pem());
        pair
    }

    /// Writes a revocation list.
    pub fn revoke(&self, path: &Path, serials: &[u64], as_pem: bool) {
        let revoked = serials.iter().map(|serial| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = params.signed_by(&self.issuer).unwrap();
        let bytes = if as_pem { list.pem().unwrap().into_bytes() } else { list.der().to_vec() };
        write_atomically(path, bytes);
    }
}

fn subject_name(name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    subject
}

/// Replaces a file by a rename, as certificate tools do.
pub fn write_atomically(path: &Path, content: impl AsRef<[u8]>) {
    let new = path.with_extension("new");
    std::fs::write(&new, content).unwrap();
    std::fs::rename(new, path).unwrap();
}
