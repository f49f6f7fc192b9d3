//! Checks a certificate's validity period and extended key usages.
//!
//! A certificate without extended key usages is valid for every purpose.

use std::time::Duration;

use rustls::pki_types::UnixTime;
use webpki::{
    Error as PkiError, ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter, KeyUsage,
    RequiredEkuNotFoundContext,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::OID_X509_EXT_EXTENDED_KEY_USAGE;

/// The extended key usage that a certificate is verified for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// TLS server authentication.
    Server,
    /// TLS client authentication.
    Client,
}

/// anyExtendedKeyUsage (2.5.29.37.0), which webpki does not know.
const ANY: KeyPurposeId<'static> = KeyPurposeId::new(&[0x55, 0x1d, 0x25, 0x00]);
/// id-kp-serverAuth (1.3.6.1.5.5.7.3.1).
const SERVER: KeyPurposeId<'static> =
    KeyPurposeId::new(&[0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x03, 0x01]);
/// id-kp-clientAuth (1.3.6.1.5.5.7.3.2).
const CLIENT: KeyPurposeId<'static> =
    KeyPurposeId::new(&[0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x03, 0x02]);

impl Purpose {
    fn refused(self, present: Vec<Vec<usize>>) -> PkiError {
        let required = match self {
            Self::Server => KeyUsage::server_auth(),
            Self::Client => KeyUsage::client_auth(),
        };
        PkiError::RequiredEkuNotFoundContext(RequiredEkuNotFoundContext { required, present })
    }
}

impl ExtendedKeyUsageValidator for Purpose {
    fn validate(&self, ids: KeyPurposeIdIter<'_, '_>) -> Result<(), PkiError> {
        let wanted = match self {
            Self::Server => SERVER,
            Self::Client => CLIENT,
        };
        let mut present = Vec::new();
        for id in ids {
            let id = id?;
            if id == wanted || id == ANY {
                return Ok(());
            }
            present.push(id.to_decoded_oid());
        }
        if present.is_empty() { Ok(()) } else { Err(self.refused(present)) }
    }
}

/// A certificate's validity period and extended key usages.
#[derive(Debug)]
pub(super) struct Validity {
    not_before: u64,
    not_after: u64,
    /// Whether server and client authentication are allowed; `None` if unrestricted.
    usages: Option<(bool, bool)>,
}

impl Validity {
    pub(super) fn of(certificate: &X509Certificate<'_>) -> Result<Self, PkiError> {
        let validity = certificate.validity();
        // Times before 1970 are in the past either way.
        let seconds = |at: i64| u64::try_from(at).unwrap_or_default();
        let usages = certificate.extended_key_usage().map_err(|_| PkiError::BadDer)?;
        // Go reads an empty list of usages as none.
        let is_empty = certificate
            .extensions()
            .iter()
            .any(|it| it.oid == OID_X509_EXT_EXTENDED_KEY_USAGE && it.value == [0x30, 0]);
        Ok(Self {
            not_before: seconds(validity.not_before.timestamp()),
            not_after: seconds(validity.not_after.timestamp()),
            usages: usages.filter(|_| !is_empty).map(|usages| {
                let usages = usages.value;
                (usages.any || usages.server_auth, usages.any || usages.client_auth)
            }),
        })
    }

    pub(super) fn check(&self, purpose: Purpose, time: UnixTime) -> Result<(), PkiError> {
        self.check_time(time)?;
        let fits = self.usages.is_none_or(|(server, client)| match purpose {
            Purpose::Server => server,
            Purpose::Client => client,
        });
        if fits { Ok(()) } else { Err(purpose.refused(Vec::new())) }
    }

    fn check_time(&self, time: UnixTime) -> Result<(), PkiError> {
        let at = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        if time.as_secs() < self.not_before {
            return Err(PkiError::CertNotValidYet { time, not_before: at(self.not_before) });
        }
        if time.as_secs() > self.not_after {
            return Err(PkiError::CertExpired { time, not_after: at(self.not_after) });
        }
        Ok(())
    }
}
