//! Validation of a PodCertificateRequest's write-once status. Admission checks the signer's
//! permission, and that `notBefore` is close to the current time.

use kijabi_credentials::pod_certificate::{Block, Certificate, blocks};
use kijabi_model::field::FieldError;
use serde_json::Value;

use super::{SECONDS_MIN, requested_key};
use crate::kinds::conditions;
use crate::kinds::look::{Look as _, same};
use crate::{check, show};

const VERDICTS: [&str; 3] = ["Issued", "Denied", "Failed"];
const CHAIN: &str = "status.certificateChain";
const CHAIN_BYTES_MAX: usize = 100 * 1024;
/// The minimum distance of `beginRefreshAt` from either end of the validity period.
const MARGIN_SECONDS: i64 = 600;

pub(super) fn verdict(status: &Value) -> Option<&'static str> {
    VERDICTS.into_iter().find(|one| conditions::is_true(status, one))
}

pub(super) fn validate(status: &Value, old: &Value) -> Vec<FieldError> {
    let errors = [validate_verdicts(status), conditions::validate(status, "status")].concat();
    if !errors.is_empty() || same(status, &old["status"]) {
        return errors;
    }
    let detail = match (verdict(&old["status"]), verdict(status)) {
        (Some(_), _) => "immutable after PodCertificateRequest is issued, denied, or failed",
        (None, None) => {
            r#"status is immutable unless transitioning to "Issued", "Denied", or "Failed""#
        }
        (None, Some("Issued")) => return validate_issued(status, &old["spec"]),
        _ if status.as_object().is_some_and(|fields| fields.len() == 1) => return errors,
        _ => {
            "non-condition status fields must be empty when denying or failing the PodCertificateRequest"
        }
    };
    vec![check::invalid_unshown("status", detail)]
}

fn validate_verdicts(status: &Value) -> Vec<FieldError> {
    const ONE: &str =
        r#"There may be at most one condition with type "Issued", "Denied", or "Failed""#;
    let (mut errors, mut has_one) = (Vec::new(), false);
    for (index, one) in status.list("conditions").iter().enumerate() {
        let (at, name) =
            (|field: &str| format!("status.conditions.[{index}].{field}"), one.text("type"));
        errors.extend(check::one_of(&at("type"), name, &VERDICTS));
        if VERDICTS.contains(&name) {
            if std::mem::replace(&mut has_one, true) {
                errors.push(check::invalid(at("type"), name, ONE));
            }
            errors.extend(check::one_of(&at("status"), one.text("status"), &["True"]));
        }
    }
    errors
}

fn validate_issued(status: &Value, spec: &Value) -> Vec<FieldError> {
    const CONSISTENT: &str = "must be present and consistent with the issued certificate";
    let leaf = match leaf(status.text("certificateChain"), spec) {
        Ok(leaf) => leaf,
        Err(error) => return vec![error],
    };
    let mut errors = validate_names(&leaf);
    for (field, detail) in [
        ("notBefore", CONSISTENT),
        ("notAfter", CONSISTENT),
        ("beginRefreshAt", "must be present and in the range [notbefore+10min, notafter-10min]"),
    ] {
        if !status.has(field) {
            errors.push(FieldError::required(format!("status.{field}"), detail));
        }
    }
    if errors.is_empty() {
        errors.extend(validate_times(status, &leaf, spec.int("maxExpirationSeconds")));
    }
    errors
}

/// The first certificate of a chain that is for the requested key.
fn leaf(chain: &str, spec: &Value) -> Result<Certificate, FieldError> {
    if chain.len() > CHAIN_BYTES_MAX {
        return Err(check::too_long(CHAIN, CHAIN_BYTES_MAX));
    }
    let invalid = |detail: &str| check::invalid(CHAIN, chain, detail);
    let read = |block: &Block<'_>, place: &str| {
        if block.label != "CERTIFICATE" {
            return Err(invalid(
                "issued certificate chain must consist entirely of CERTIFICATE PEM blocks",
            ));
        }
        Certificate::parse(&block.der)
            .ok_or_else(|| invalid(&format!("{place} certificate does not parse as valid X.509")))
    };
    let blocks = blocks(chain);
    let (first, rest) = blocks
        .split_first()
        .ok_or_else(|| invalid("issued certificate chain must contain at least one certificate"))?;
    let leaf = read(first, "leaf")?;
    if leaf.public_key != requested_key(spec)? {
        return Err(invalid("leaf certificate was not issued to the requested public key"));
    }
    rest.iter().try_for_each(|block| read(block, "intermediate").map(drop))?;
    Ok(leaf)
}

fn validate_names(leaf: &Certificate) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for name in &leaf.dns_names {
        let faults = [
            (name.is_empty(), "leaf certificate should not contain empty DNSName"),
            (name.contains(".."), "leaf certificate's DNSName should not contain '..'"),
            (
                name.starts_with('.') || name.ends_with('.'),
                "leaf certificate's DNSName should not start or end with '.'",
            ),
        ];
        errors.extend(faults.iter().filter(|it| it.0).map(|it| check::invalid(CHAIN, name, it.1)));
    }
    for email in &leaf.emails {
        if email.matches('@').count() != 1 || email.split(['@', '.']).any(str::is_empty) {
            errors.push(check::invalid(
                CHAIN,
                email,
                "leaf certificate should not contain invalid EmailAddress",
            ));
        }
    }
    errors
}

fn validate_times(status: &Value, leaf: &Certificate, seconds_max: i64) -> Option<FieldError> {
    let time = |field: &str| show::parse_time(&status[field]).unwrap_or_default().as_second();
    let wrong = |field: &str, detail| {
        Some(FieldError::invalid(format!("status.{field}"), &status[field], detail))
    };
    let life = leaf.not_after - leaf.not_before;
    let wrong_life = |bound: &str| {
        let detail = format!("leaf certificate lifetime must be {bound}");
        Some(FieldError::invalid(CHAIN, &life.saturating_mul(1_000_000_000).into(), &detail))
    };
    if time("notBefore") != leaf.not_before {
        wrong("notBefore", "must be set to the NotBefore time encoded in the leaf certificate")
    } else if time("notAfter") != leaf.not_after {
        wrong("notAfter", "must be set to the NotAfter time encoded in the leaf certificate")
    } else if life < SECONDS_MIN {
        wrong_life(">= 1 hour")
    } else if life > seconds_max {
        wrong_life(&format!("<= spec.maxExpirationSeconds ({seconds_max})"))
    } else if time("beginRefreshAt") < leaf.not_before + MARGIN_SECONDS {
        wrong("beginRefreshAt", "must be at least 10 minutes after status.notBefore")
    } else if time("beginRefreshAt") > leaf.not_after - MARGIN_SECONDS {
        wrong("beginRefreshAt", "must be at least 10 minutes before status.notAfter")
    } else {
        None
    }
}
