//! PodCertificateRequests: a node asks a signer for a certificate for one of its pods.

mod status;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use kijabi_credentials::pod_certificate::{KeyType, StubRequest};
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::certificatesigningrequest::signer_name;
use super::look::{EditFields as _, Look as _};
use super::{check, show};
use crate::strategy::Strategy;

/// The minimum lifetime of a certificate.
pub(super) const SECONDS_MIN: i64 = 3_600;
const DAY_SECONDS: i64 = 86_400;
const UID_BYTES_MAX: usize = 128;
const REQUEST_BYTES_MAX: usize = 10 * 1024;
const ANNOTATIONS_BYTES_MAX: usize = 256 * 1024;

#[derive(Debug)]
pub(crate) struct PodCertificateRequest;

impl Strategy for PodCertificateRequest {
    fn default(&self, object: &mut Value) {
        object.child("spec").default_to("maxExpirationSeconds", DAY_SECONDS);
    }

    fn prepare_create(&self, object: &mut Value) {
        object.put("status", json!({}));
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        super::keep_all_but_status(object, old);
    }

    fn may_update_unconditionally(&self) -> bool {
        false
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        check::unchanged("spec", object, old)
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let spec = &object["spec"];
        let mut errors = signer_name("spec.signerName", spec.text("signerName"));
        errors.extend(user_annotations(
            "spec.unverifiedUserAnnotations",
            &spec.entries("unverifiedUserAnnotations"),
        ));
        for (name, uid) in [
            ("podName", "podUID"),
            ("serviceAccountName", "serviceAccountUID"),
            ("nodeName", "nodeUID"),
        ] {
            errors.extend(check::dns_subdomain(&format!("spec.{name}"), spec.text(name)));
            match spec.text(uid).len() {
                0 => errors.push(check::invalid(format!("spec.{uid}"), "", "must not be empty")),
                1..=UID_BYTES_MAX => {}
                _ => errors.push(check::too_long(&format!("spec.{uid}"), UID_BYTES_MAX)),
            }
        }
        let (seconds, most) =
            (spec.int("maxExpirationSeconds"), seconds_max(spec.text("signerName")));
        if !(SECONDS_MIN..=most).contains(&seconds) {
            let detail = format!("must be in the range [{SECONDS_MIN}, {most}]");
            errors.push(FieldError::invalid("spec.maxExpirationSeconds", &seconds.into(), &detail));
        }
        errors.extend(requested_key(spec).err());
        errors
    }

    fn validate_status_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        status::validate(&object["status"], old)
    }

    fn selectable_field(&self, object: &Value, field: &str) -> Option<String> {
        let name = field.strip_prefix("spec.").filter(|_| self.is_selectable(field))?;
        Some(object["spec"].text(name).to_owned())
    }

    fn is_selectable(&self, field: &str) -> bool {
        matches!(field, "spec.signerName" | "spec.podName" | "spec.nodeName")
    }

    fn own_selectable_fields(&self) -> &[&'static str] {
        &["spec.podName"]
    }

    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        let names = ["podName", "serviceAccountName", "nodeName", "signerName"]
            .map(|field| object["spec"].text(field).into());
        let state = status::verdict(&object["status"]).unwrap_or("Pending");
        [show::name(object)].into_iter().chain(names).chain([state.into()]).collect()
    }
}

/// The maximum lifetime of a signer's certificates.
pub(super) fn seconds_max(signer: &str) -> i64 {
    let domain = signer.split('/').next().unwrap_or_default();
    if domain == "kubernetes.io" || domain.ends_with(".kubernetes.io") {
        DAY_SECONDS
    } else {
        91 * DAY_SECONDS
    }
}

/// Validates the annotations for the signer, whose keys need a domain prefix.
pub(super) fn user_annotations(path: &str, all: &[(&str, &Value)]) -> Vec<FieldError> {
    let (mut errors, mut bytes) = (Vec::new(), 0);
    for (key, value) in all {
        bytes += key.len() + value.as_str().map_or(0, str::len);
        let key = key.to_lowercase();
        let faults = check::qualified_name(path, &key);
        if faults.is_empty() && !key.contains('/') {
            errors.push(check::invalid(
                path,
                &key,
                "must be a domain-prefixed key (such as \"acme.io/foo\")",
            ));
        }
        errors.extend(faults);
    }
    if bytes > ANNOTATIONS_BYTES_MAX {
        errors.push(check::too_long(path, ANNOTATIONS_BYTES_MAX));
    }
    errors
}

/// Verifies the proof of possession and the key's strength, and returns the public key.
fn requested_key(spec: &Value) -> Result<Vec<u8>, FieldError> {
    const PATH: &str = "spec.stubPKCS10Request";
    let der = STANDARD.decode(spec.text("stubPKCS10Request")).unwrap_or_default();
    if der.is_empty() {
        let detail =
            "exactly one of (stubPKCS10Request) or (pkixPublicKey, proofOfPossession) must be set";
        return Err(check::invalid_unshown("spec", detail));
    }
    if der.len() > REQUEST_BYTES_MAX {
        return Err(check::too_long(PATH, REQUEST_BYTES_MAX));
    }
    let invalid = |detail| check::invalid_unshown(PATH, detail);
    let request = StubRequest::parse(&der).ok_or_else(|| invalid("must be a valid PKCS#10 CSR"))?;
    match request.key_type {
        KeyType::Ed25519 | KeyType::Ecdsa(256 | 384 | 521) | KeyType::Rsa(3072 | 4096) => request
            .is_signed
            .then_some(request.public_key)
            .ok_or_else(|| invalid("invalid signature")),
        KeyType::Ecdsa(bits) => Err(check::invalid(
            PATH,
            &format!("curve P-{bits}"),
            "elliptic public keys must use curve P256, P384, or P521",
        )),
        KeyType::Rsa(bits) => Err(check::invalid(
            PATH,
            &format!("{bits}-bit modulus"),
            "RSA keys must have modulus size 3072 or 4096",
        )),
        KeyType::Other => {
            Err(invalid("unknown public key type; supported types are Ed25519, ECDSA, and RSA"))
        }
    }
}
