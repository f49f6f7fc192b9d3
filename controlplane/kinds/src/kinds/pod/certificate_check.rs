//! Validation of the projected sources `clusterTrustBundle` and `podCertificate`.

use kijabi_model::field::FieldError;
use serde_json::Value;

use super::volume_check::local_path;
use crate::check;
use crate::kinds::certificatesigningrequest::signer_name;
use crate::kinds::clustertrustbundle;
use crate::kinds::look::Look as _;
use crate::kinds::podcertificaterequest::{SECONDS_MIN, seconds_max, user_annotations};

/// The fields of a `podCertificate` that name files.
pub(super) const FILES: [&str; 3] = ["credentialBundlePath", "keyPath", "certificateChainPath"];
const KEY_TYPES: &[&str] =
    &["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"];

pub(super) fn trust_bundle(source: &Value, path: &str) -> Vec<FieldError> {
    let (at, mut errors) = (|field: &str| format!("{path}.{field}"), Vec::new());
    let selector = &source["labelSelector"];
    match (source["name"].as_str(), source["signerName"].as_str()) {
        (Some(_), Some(_)) => errors.push(FieldError::invalid(
            path,
            source,
            "only one of name and signerName may be used",
        )),
        (None, None) => {
            errors.push(FieldError::required(path, "either name or signerName must be specified"));
        }
        (Some(name), None) => {
            if name.is_empty() {
                errors.push(FieldError::required(at("name"), "must be a valid object name"));
            }
            let signer = name.rsplit_once(':').map_or("", |(signer, _)| signer).replace(':', "/");
            for why in clustertrustbundle::name_errors(name, &signer, false) {
                errors.push(check::invalid(
                    at("name"),
                    name,
                    &format!("not a valid clustertrustbundlename: {why}"),
                ));
            }
            if !selector.is_null() {
                errors.push(FieldError::invalid(
                    at("labelSelector"),
                    selector,
                    "labelSelector must be unset if name is specified",
                ));
            }
        }
        (None, Some(signer)) => {
            if signer.is_empty() {
                errors.push(FieldError::required(at("signerName"), "must be a valid signer name"));
            }
            errors.extend(signer_name(&at("signerName"), signer));
            errors.extend(check::label_selector(&at("labelSelector"), selector));
        }
    }
    errors.extend(check::required(path, source, &["path"]));
    errors.extend(local_path(&at("path"), source.text("path")));
    errors
}

pub(super) fn pod_certificate(source: &Value, path: &str) -> Vec<FieldError> {
    let (at, signer) = (|field: &str| format!("{path}.{field}"), source.text("signerName"));
    let mut errors = signer_name(&at("signerName"), signer);
    errors.extend(user_annotations(&at("userAnnotations"), &source.entries("userAnnotations")));
    errors.extend(check::one_of(&at("keyType"), source.text("keyType"), KEY_TYPES));
    if let Some(seconds) = source.int_opt("maxExpirationSeconds") {
        let bound = seconds.clamp(SECONDS_MIN, seconds_max(signer));
        if bound != seconds {
            let relation = if seconds < bound { ">=" } else { "<=" };
            let detail = format!("if provided, maxExpirationSeconds must be {relation} {bound}");
            errors.push(FieldError::invalid(at("maxExpirationSeconds"), &seconds.into(), &detail));
        }
    }
    errors.extend(FILES.iter().flat_map(|field| local_path(&at(field), source.text(field))));
    if FILES.iter().all(|field| source.text(field).is_empty()) {
        errors.push(FieldError::required(
            path,
            "specify at least one of credentialBundlePath, keyPath, and certificateChainPath",
        ));
    }
    errors
}
