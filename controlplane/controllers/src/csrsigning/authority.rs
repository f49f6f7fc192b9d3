//! What the certificate for a request says, which is what kube-controller-manager makes it say.
//!
//! Nothing of a request is copied as it is; what is not read is not signed.

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kijabi_credentials::CertificateRequest;
use kijabi_pki::{Leaf, Signer};

/// How long before its issue a certificate is valid: clocks differ.
const BACKDATED: SignedDuration = SignedDuration::from_mins(5);
/// A certificate that lives shorter than this is not shortened by that.
const SHORT: SignedDuration = SignedDuration::from_hours(8);

/// What a certificate is to say besides what the request says.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms<'a> {
    pub(crate) usages: &'a [String],
    pub(crate) lasts: SignedDuration,
    pub(crate) now: Timestamp,
}

/// The authority.
#[derive(Debug)]
pub(crate) struct Authority(Signer);

impl Authority {
    /// The authority of a certificate and its key in PEM, the key in any form kubeadm writes.
    pub(crate) fn from_pem(certificate: &str, key: &str) -> Result<Self, String> {
        Signer::from_pem(certificate, key).map(Self)
    }

    /// A certificate in PEM for what `request` says.
    pub(crate) fn sign(
        &self,
        request: &CertificateRequest,
        terms: &Terms<'_>,
    ) -> Result<String, String> {
        let own_end = Timestamp::from_second(self.0.not_after()).unwrap_or(Timestamp::MAX);
        if terms.now >= own_end {
            return Err(format!("the certificate authority has expired at {own_end}"));
        }
        let lasts = if terms.lasts < SHORT { terms.lasts } else { terms.lasts - BACKDATED };
        let start = terms.now.checked_sub(BACKDATED).unwrap_or(Timestamp::MIN);
        let end = terms.now.checked_add(lasts).unwrap_or(Timestamp::MAX).min(own_end);
        self.0.issue(&Leaf {
            subject: &request.subject,
            public_key: &request.public_key,
            dns_names: &request.dns_names,
            emails: &request.emails,
            ip_addresses: &request.ip_addresses,
            uris: &request.uris,
            usages: terms.usages,
            not_before: start.as_second(),
            not_after: end.as_second(),
        })
    }
}
