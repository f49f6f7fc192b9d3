//! Issues certificates with the same contents as kube-controller-manager's. Only parsed fields of a
//! request are signed; nothing is copied verbatim.

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kijabi_credentials::CertificateRequest;
use kijabi_pki::{Leaf, Signer};

/// Allows for clock skew.
const BACKDATED: SignedDuration = SignedDuration::from_mins(5);
/// Backdating does not reduce a lifetime shorter than this.
const SHORT: SignedDuration = SignedDuration::from_hours(8);

/// The parts of a certificate that do not come from the PKCS #10 request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SigningPolicy<'a> {
    pub(crate) usages: &'a [String],
    pub(crate) lifetime: SignedDuration,
    pub(crate) now: Timestamp,
}

#[derive(Debug)]
pub(crate) struct Authority(Signer);

impl Authority {
    /// Accepts the key in any format that kubeadm writes.
    pub(crate) fn from_pem(certificate: &str, key: &str) -> Result<Self, String> {
        Signer::from_pem(certificate, key).map(Self)
    }

    /// Returns the certificate in PEM.
    pub(crate) fn sign(
        &self,
        request: &CertificateRequest,
        policy: &SigningPolicy<'_>,
    ) -> Result<String, String> {
        let own_end = Timestamp::from_second(self.0.not_after()).unwrap_or(Timestamp::MAX);
        if policy.now >= own_end {
            return Err(format!("the certificate authority has expired at {own_end}"));
        }
        let lifetime =
            if policy.lifetime < SHORT { policy.lifetime } else { policy.lifetime - BACKDATED };
        let start = policy.now.checked_sub(BACKDATED).unwrap_or(Timestamp::MIN);
        let end = policy.now.checked_add(lifetime).unwrap_or(Timestamp::MAX).min(own_end);
        self.0.issue(&Leaf {
            subject: &request.subject,
            public_key: &request.public_key,
            dns_names: &request.dns_names,
            emails: &request.emails,
            ip_addresses: &request.ip_addresses,
            uris: &request.uris,
            usages: policy.usages,
            not_before: start.as_second(),
            not_after: end.as_second(),
        })
    }
}
