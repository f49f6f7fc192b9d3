//! Validation of CertificateSigningRequests. Errors that the stored object already has do not block
//! updates to other fields.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kijabi_credentials::CertificateRequest;
use kijabi_credentials::certificate::end_of_chain;
use kijabi_model::field::{FieldError, go_quoted};
use kijabi_model::name;
use serde_json::Value;

use super::{APPROVED, DENIED, FAILED, conditions, of_type};
use crate::check::{invalid, too_long};
use crate::kinds::look::{Look, Repeats};

const LEGACY_SIGNER: &str = "kubernetes.io/legacy-unknown";
const EXPIRATION_SECONDS_MIN: i64 = 600;
const DOMAIN_MAX: usize = 253;
/// A domain, a namespace and a name, with `/` and `.` between them.
const SIGNER_MAX: usize = DOMAIN_MAX + 1 + 63 + 1 + 253;

const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

/// The endpoint through which an update arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Endpoint {
    Object,
    Status,
    Approval,
}

/// Validates a request. `old` is the stored object on update.
pub(super) fn object(object: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = object.get_or_null("spec");
    let mut errors = Vec::new();
    let request = STANDARD.decode(spec.text("request")).unwrap_or_default();
    if let Err(error) = CertificateRequest::parse(&request) {
        errors.push(invalid("spec.request", spec.text("request"), &error.to_string()));
    }
    errors.extend(validate_usages(spec, old.map(|old| old.get_or_null("spec"))));
    let signer = spec.text("signerName");
    let was_legacy = old.is_some_and(|old| old["spec"]["signerName"] == LEGACY_SIGNER);
    if signer == LEGACY_SIGNER && !was_legacy {
        let detail = "the legacy signerName is not allowed via this API version";
        errors.push(invalid("spec.signerName", signer, detail));
    } else {
        errors.extend(signer_name("spec.signerName", signer));
    }
    if let Some(seconds) = spec.int_opt("expirationSeconds")
        && seconds < EXPIRATION_SECONDS_MIN
    {
        let detail = "may not specify a duration less than 600 seconds (10 minutes)";
        errors.push(FieldError::invalid("spec.expirationSeconds", &seconds.into(), detail));
    }
    errors.extend(validate_conditions(object, old));
    errors.extend(validate_certificate(object, old));
    errors
}

pub(super) fn update(new: &Value, old: &Value, endpoint: Endpoint) -> Vec<FieldError> {
    let mut errors = object(new, Some(old));
    let at = "status.conditions";
    let counts = |kind| (of_type(new, kind).count(), of_type(old, kind).count());
    for kind in [APPROVED, DENIED, FAILED] {
        let (is, was) = counts(kind);
        if is < was {
            let detail = format!("updates may not remove a condition of type {kind:?}");
            errors.push(FieldError::forbidden(at, &detail));
        }
    }
    for kind in [APPROVED, DENIED].into_iter().filter(|_| endpoint != Endpoint::Approval) {
        let (is, was) = counts(kind);
        if is > was {
            let detail = format!("updates may not add a condition of type {kind:?}");
            errors.push(FieldError::forbidden(at, &detail));
        }
    }
    let [is, was] = [new, old].map(|one| one.get_or_null("status").text("certificate"));
    let refused = match () {
        () if is == was => None,
        () if endpoint != Endpoint::Status => Some("updates may not set certificate content"),
        () if !was.is_empty() => Some("updates may not modify existing certificate content"),
        () => None,
    };
    errors.extend(refused.map(|detail| FieldError::forbidden("status.certificate", detail)));
    errors
}

fn validate_usages(spec: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let is_unknown = |usage: &Value| !usage.as_str().is_some_and(|one| USAGES.contains(&one));
    let repeats = |spec: &Value| {
        let usages = spec.list("usages");
        let repeats = Repeats::of(usages, |usage| usage.as_str().unwrap_or_default().to_owned());
        (0..usages.len()).filter(|index| repeats.at(*index)).collect::<Vec<_>>()
    };
    let all = spec.list("usages");
    let mut errors = Vec::new();
    if all.is_empty() {
        errors.push(FieldError::required("spec.usages", ""));
    }
    if old.is_none_or(|old| !old.list("usages").iter().any(is_unknown)) {
        for (index, usage) in all.iter().enumerate().filter(|(_, usage)| is_unknown(usage)) {
            let path = format!("spec.usages[{index}]");
            errors.push(FieldError::not_supported(path, usage, &USAGES));
        }
    }
    if old.is_none_or(|old| repeats(old).is_empty()) {
        for index in repeats(spec) {
            let usage = all.get(index).unwrap_or(&Value::Null);
            errors.push(FieldError::duplicate(format!("spec.usages[{index}]"), usage));
        }
    }
    errors
}

/// Validates a signer name such as `example.com/name`.
pub(crate) fn signer_name(path: &str, signer: &str) -> Vec<FieldError> {
    if signer.is_empty() {
        return vec![FieldError::required(path, "")];
    }
    let parts: Vec<&str> = signer.splitn(3, '/').collect();
    let [domain, rest] = parts.as_slice() else {
        let detail =
            "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        return vec![invalid(path, signer, detail)];
    };
    let mut errors = Vec::new();
    if domain.len() > DOMAIN_MAX {
        errors.push(too_long(path, DOMAIN_MAX));
    }
    errors.extend(validate_labels(path, domain, name::dns1123_label));
    if !domain.contains('.') {
        let detail = "should be a domain with at least two segments separated by dots";
        errors.push(invalid(path, domain, detail));
    }
    errors.extend(validate_labels(path, rest, name::dns1123_subdomain));
    if signer.len() > SIGNER_MAX {
        errors.push(too_long(path, SIGNER_MAX));
    }
    errors
}

/// Reports the first invalid label of `text`.
fn validate_labels(path: &str, text: &str, rule: fn(&str) -> Vec<String>) -> Vec<FieldError> {
    let bad = text.split('.').map(|label| (label, rule(label))).find(|(_, bad)| !bad.is_empty());
    let Some((label, texts)) = bad else { return Vec::new() };
    let detail = |why: &String| format!("validating label {}: {why}", go_quoted(label));
    texts.iter().map(|why| invalid(path, text, &detail(why))).collect()
}

fn validate_conditions(object: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let had = |test: fn(&Value) -> bool| old.is_some_and(test);
    let both = had(|old| [APPROVED, DENIED].iter().all(|one| of_type(old, one).next().is_some()));
    let untyped = had(|old| of_type(old, "").next().is_some());
    let doubled = had(|old| {
        let repeats = Repeats::by(conditions(old), "type");
        (0..conditions(old).len()).any(|index| repeats.at(index))
    });
    let repeats = Repeats::by(conditions(object), "type");
    let mut errors = Vec::new();
    let mut decided = "";
    for (index, one) in conditions(object).iter().enumerate() {
        let path = |field: &str| format!("status.conditions[{index}].{field}");
        let kind = one.text("type");
        if kind.is_empty() && !untyped {
            errors.push(FieldError::required(path("type"), ""));
        }
        let only_true = [APPROVED, DENIED, FAILED].contains(&kind);
        let allowed: &[&str] = if only_true { &["True"] } else { &["False", "True", "Unknown"] };
        match one.text("status") {
            "" => errors.push(FieldError::required(path("status"), "")),
            status if !allowed.contains(&status) => {
                errors.push(FieldError::not_supported(path("status"), &status.into(), allowed));
            }
            _ => {}
        }
        if [APPROVED, DENIED].contains(&kind) && !both {
            if !decided.is_empty() && decided != kind {
                let detail = "Approved and Denied conditions are mutually exclusive";
                errors.push(invalid("status.conditions", kind, detail));
            }
            decided = kind;
        }
        if repeats.at(index) && !doubled {
            errors.push(FieldError::duplicate(path("type"), &kind.into()));
        }
    }
    errors
}

fn validate_certificate(object: &Value, old: Option<&Value>) -> Option<FieldError> {
    let refused = |encoded: &str| {
        let pem = STANDARD.decode(encoded).unwrap_or_default();
        if encoded.is_empty() { None } else { end_of_chain(&pem).err() }
    };
    let text = |one| Value::text(Value::get_or_null(one, "status"), "certificate");
    let is = text(object);
    if old.map(text).is_some_and(|was| was == is || refused(was).is_some()) {
        return None;
    }
    let why = refused(is)?.to_string();
    Some(invalid("status.certificate", "<certificate data>", &why))
}
