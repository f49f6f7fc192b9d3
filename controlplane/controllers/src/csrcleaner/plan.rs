//! How long a certificate signing request is kept.

use std::time::Duration;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::jiff::Timestamp;
use kijabi_credentials::certificate::end_of_chain;

use crate::csr::{APPROVED, DENIED, FAILED, certificate, conditions};

/// For a request that is pending, or approved but never signed.
const PENDING: Duration = Duration::from_secs(24 * 3_600);
/// For one that was issued, denied or failed.
const ANSWERED: Duration = Duration::from_secs(3_600);

/// The earliest time at which a request can be deleted.
pub(super) fn expires_at(csr: &CertificateSigningRequest) -> Option<Timestamp> {
    let after = |time: Timestamp, kept: Duration| time.checked_add(kept).unwrap_or(Timestamp::MAX);
    let issued = certificate(csr);
    if conditions(csr).is_empty() {
        return Some(after(csr.metadata.creation_timestamp.as_ref()?.0, PENDING));
    }
    let kept = conditions(csr).iter().filter_map(|one| {
        let kept = match one.type_.as_str() {
            DENIED | FAILED => ANSWERED,
            APPROVED if issued.is_some() => ANSWERED,
            APPROVED => PENDING,
            _ => return None,
        };
        Some(after(one.last_update_time.as_ref()?.0, kept))
    });
    let expired = issued.and_then(|pem| end_of_chain(pem).ok());
    kept.chain(expired).min()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::{at, signing_request, time};

    #[test]
    fn answered_requests_go_after_an_hour_and_others_after_a_day() {
        let hour = 3_600;
        let condition = |kind: &str, since| json!({"type": kind, "status": "True", "lastUpdateTime": time(since)});
        let status = |conditions: Value| json!({"conditions": conditions});
        let issued = json!({"conditions": [condition("Approved", 10)], "certificate": "eA=="});
        for (status, end) in [
            (json!({}), Some(24 * hour)),
            (status(json!([condition("Denied", 10)])), Some(10 + hour)),
            (status(json!([condition("Approved", 10)])), Some(10 + 24 * hour)),
            (status(json!([condition("Other", 10)])), None),
            (status(json!([condition("Approved", 10), condition("Failed", 20)])), Some(20 + hour)),
            (issued, Some(10 + hour)),
        ] {
            let csr = signing_request(
                kijabi_model::well_known::CLIENT_SIGNER,
                "alice",
                "",
                status.clone(),
            );
            assert_eq!(expires_at(&csr), end.map(at), "{status}");
        }
    }
}
