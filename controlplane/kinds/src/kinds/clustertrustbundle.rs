//! ClusterTrustBundles: sets of CA certificates, which may belong to a signer.

use std::collections::BTreeMap;

use jiff::Timestamp;
use kijabi_credentials::pod_certificate::{Certificate, blocks};
use kijabi_model::field::FieldError;
use serde_json::Value;

use super::certificatesigningrequest::signer_name;
use super::look::Look as _;
use super::{check, show};
use crate::strategy::Strategy;

const BUNDLE_BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
pub(crate) struct ClusterTrustBundle;

impl Strategy for ClusterTrustBundle {
    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let (signer, mut errors) = (object["spec"].text("signerName"), Vec::new());
        for (field, is_prefix) in [("generateName", true), ("name", false)] {
            if let Some(name) = object["metadata"][field].as_str() {
                errors.extend(check::texts(
                    &format!("metadata.{field}"),
                    name,
                    name_errors(name, signer, is_prefix),
                ));
            }
        }
        if !signer.is_empty() {
            errors.extend(signer_name("spec.signerName", signer));
        }
        errors.extend(validate_anchors(object["spec"].text("trustBundle")));
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        [self.validate_create(object), check::unchanged("spec.signerName", object, old)].concat()
    }

    /// The rest of the rule depends on the signer.
    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        check::path_segment_name(name, prefix)
    }

    fn selectable_field(&self, object: &Value, field: &str) -> Option<String> {
        self.is_selectable(field).then(|| object["spec"].text("signerName").to_owned())
    }

    fn is_selectable(&self, field: &str) -> bool {
        field == "spec.signerName"
    }

    fn may_update_unconditionally(&self) -> bool {
        false
    }

    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        vec![show::name(object), show::or(object["spec"].text("signerName"), show::NONE).into()]
    }
}

/// A signer's bundle is named `DOMAIN:PATH:NAME`.
pub(super) fn name_errors(name: &str, signer: &str, is_prefix: bool) -> Vec<String> {
    if signer.is_empty() && name.contains(':') {
        return vec![
            "ClusterTrustBundle without signer name must not have \":\" in its name".into(),
        ];
    }
    let start = if signer.is_empty() { String::new() } else { signer.replace('/', ":") + ":" };
    match name.strip_prefix(&start) {
        Some(rest) => check::subdomain_name(rest, is_prefix),
        None => vec![format!(
            "ClusterTrustBundle for signerName {signer} must be named with prefix {start}"
        )],
    }
}

fn validate_anchors(pem: &str) -> Vec<FieldError> {
    const PATH: &str = "spec.trustBundle";
    if pem.len() > BUNDLE_BYTES_MAX {
        return vec![check::too_long(PATH, BUNDLE_BYTES_MAX)];
    }
    let blocks = blocks(pem);
    let (mut faults, mut places) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
    for (at, block) in blocks.iter().enumerate() {
        let fault = match Certificate::parse(&block.der) {
            _ if block.label != "CERTIFICATE" => &format!("has bad block type: {}", block.label),
            _ if block.has_headers => "has PEM block headers",
            None => "does not parse as X.509",
            Some(certificate) if !certificate.is_ca => "does not have the CA bit set",
            Some(_) => {
                places.entry(&block.der).or_default().push(at.to_string());
                continue;
            }
        };
        faults.push(format!("entry {at} {fault}"));
    }
    if blocks.is_empty() {
        faults.push("at least one trust anchor must be provided".into());
    }
    let repeated = places.values().filter(|all| all.len() > 1);
    faults.extend(
        repeated.map(|all| format!("duplicate trust anchor (indices [{}])", all.join(" "))),
    );
    check::texts(PATH, "<value omitted>", faults)
}
