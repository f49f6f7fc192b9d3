//! Whether a request is signed, and for how long.

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::jiff::SignedDuration;
use kijabi_model::well_known::CLIENT_SIGNER;

use crate::csr::{APPROVED, FAILED, NODE_CLIENT, NODE_SERVING, certificate, has};

/// Twice the backdating.
const LIFETIME_MIN: SignedDuration = SignedDuration::from_mins(10);

/// Whether a request is approved, unsigned and for one of our signers.
pub(super) fn is_due(csr: &CertificateSigningRequest) -> bool {
    // Differs from Kubernetes: `kubernetes.io/legacy-unknown` is not signed; the API takes no new
    // requests for it.
    let is_ours =
        [CLIENT_SIGNER, NODE_CLIENT, NODE_SERVING].contains(&csr.spec.signer_name.as_str());
    is_ours && has(csr, APPROVED) && !has(csr, FAILED) && certificate(csr).is_none()
}

/// The requested lifetime, capped at `most`.
pub(super) fn lifetime(csr: &CertificateSigningRequest, most: SignedDuration) -> SignedDuration {
    let asked = csr.spec.expiration_seconds.map(|one| SignedDuration::from_secs(i64::from(one)));
    asked.map_or(most, |asked| asked.max(LIFETIME_MIN).min(most))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::signing_request;

    #[test]
    fn approved_requests_for_our_signers_are_signed_once() {
        let approved = json!({"type": "Approved", "status": "True"});
        let failed = json!({"type": "Failed", "status": "True"});
        for (signer, status, due) in [
            (CLIENT_SIGNER, json!({}), false),
            (CLIENT_SIGNER, json!({"conditions": [approved]}), true),
            (NODE_CLIENT, json!({"conditions": [approved]}), true),
            (CLIENT_SIGNER, json!({"conditions": [approved, failed]}), false),
            (CLIENT_SIGNER, json!({"conditions": [approved], "certificate": "eA=="}), false),
            ("kubernetes.io/legacy-unknown", json!({"conditions": [approved]}), false),
            ("example.com/any", json!({"conditions": [approved]}), false),
        ] {
            let csr = signing_request(signer, "alice", "", status.clone());
            assert_eq!(is_due(&csr), due, "{signer} {status}");
        }
    }

    #[test]
    fn a_certificate_lasts_as_asked_for_within_bounds() {
        let year = SignedDuration::from_hours(8_760);
        for (asked, seconds) in [
            (None, 31_536_000),
            (Some(600), 600),
            (Some(3_600), 3_600),
            (Some(i32::MAX), 31_536_000),
        ] {
            let mut csr = (*signing_request(CLIENT_SIGNER, "alice", "", json!({}))).clone();
            csr.spec.expiration_seconds = asked;
            assert_eq!(lifetime(&csr, year).as_secs(), seconds, "{asked:?}");
        }
    }
}
