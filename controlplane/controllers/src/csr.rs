//! Shared by the CertificateSigningRequest controllers: signer names, conditions and each signer's
//! validation.

use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition,
};
use kijabi_credentials::CertificateRequest;

/// The signer of kubelet client certificates.
pub(crate) const NODE_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// The signer of kubelet serving certificates.
pub(crate) const NODE_SERVING: &str = "kubernetes.io/kubelet-serving";

pub(crate) const APPROVED: &str = "Approved";
pub(crate) const DENIED: &str = "Denied";
pub(crate) const FAILED: &str = "Failed";

const NODES: &str = "system:nodes";
/// The prefix of a kubelet's user name.
pub(crate) const NODE_PREFIX: &str = "system:node:";

const SIGNATURE: &str = "digital signature";
const ENCIPHERMENT: &str = "key encipherment";
pub(crate) const CLIENT_AUTH: &str = "client auth";
pub(crate) const SERVER_AUTH: &str = "server auth";

pub(crate) fn conditions(csr: &CertificateSigningRequest) -> &[CertificateSigningRequestCondition] {
    csr.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default()
}

pub(crate) fn has(csr: &CertificateSigningRequest, kind: &str) -> bool {
    conditions(csr).iter().any(|one| one.type_ == kind)
}

/// The issued certificate in PEM, if there is one.
pub(crate) fn certificate(csr: &CertificateSigningRequest) -> Option<&[u8]> {
    let issued = csr.status.as_ref()?.certificate.as_ref()?;
    Some(issued.0.as_slice()).filter(|pem| !pem.is_empty())
}

pub(crate) fn usages(csr: &CertificateSigningRequest) -> &[String] {
    csr.spec.usages.as_deref().unwrap_or_default()
}

/// Validates a request for its signer, with Kubernetes' error messages.
pub(crate) fn check(
    signer: &str,
    request: &CertificateRequest,
    usages: &[String],
) -> Result<(), String> {
    match signer {
        NODE_CLIENT => check_node_client(request, usages),
        NODE_SERVING => check_node_serving(request, usages),
        _ => check_client(usages),
    }
}

fn check_node_client(request: &CertificateRequest, usages: &[String]) -> Result<(), String> {
    check_organization(request)?;
    for (is_empty, text) in [
        (request.dns_names.is_empty(), "DNS subjectAltNames are not allowed"),
        (request.emails.is_empty(), "Email subjectAltNames are not allowed"),
        (request.ip_addresses.is_empty(), "IP subjectAltNames are not allowed"),
        (request.uris.is_empty(), "URI subjectAltNames are not allowed"),
    ] {
        refuse_unless(is_empty, text)?;
    }
    check_node_name(request)?;
    check_usages(CLIENT_AUTH, usages)
}

fn check_node_serving(request: &CertificateRequest, usages: &[String]) -> Result<(), String> {
    check_organization(request)?;
    let names_any = !request.dns_names.is_empty() || !request.ip_addresses.is_empty();
    refuse_unless(names_any, "DNS or IP subjectAltName is required")?;
    refuse_unless(request.emails.is_empty(), "Email subjectAltNames are not allowed")?;
    refuse_unless(request.uris.is_empty(), "URI subjectAltNames are not allowed")?;
    check_usages(SERVER_AUTH, usages)?;
    check_node_name(request)
}

fn check_client(usages: &[String]) -> Result<(), String> {
    let known = [SIGNATURE, ENCIPHERMENT, CLIENT_AUTH];
    if let Some(other) = usages.iter().find(|usage| !known.contains(&usage.as_str())) {
        return Err(format!("invalid usage for client certificate: {other}"));
    }
    let text = "missing required usage for client certificate: client auth";
    refuse_unless(usages.iter().any(|usage| usage == CLIENT_AUTH), text)
}

fn check_organization(request: &CertificateRequest) -> Result<(), String> {
    refuse_unless(request.organizations() == [NODES], "subject organization is not system:nodes")
}

fn check_node_name(request: &CertificateRequest) -> Result<(), String> {
    let text = "subject common name does not begin with system:node:";
    refuse_unless(request.common_name().starts_with(NODE_PREFIX), text)
}

/// A node's certificates have these usages; keys that cannot encipher leave that one out.
fn check_usages(purpose: &str, usages: &[String]) -> Result<(), String> {
    let mut wanted = [purpose, SIGNATURE, ENCIPHERMENT];
    wanted.sort_unstable();
    let all_known = usages.iter().all(|usage| wanted.contains(&usage.as_str()));
    let has_needed =
        [purpose, SIGNATURE].iter().all(|needed| usages.iter().any(|usage| usage == needed));
    let text = format!("usages did not match [{}]", wanted.join(" "));
    refuse_unless(all_known && has_needed, &text)
}

fn refuse_unless(fine: bool, text: &str) -> Result<(), String> {
    if fine { Ok(()) } else { Err(text.to_owned()) }
}

#[cfg(test)]
mod tests {
    use kijabi_model::well_known::CLIENT_SIGNER;

    use super::*;
    use crate::testing::certificate_request;

    fn ask(signer: &str, names: &[&str], subject: (&str, &str), usages: &str) -> String {
        let pem = certificate_request(names, subject.0, &[subject.1]);
        let request = CertificateRequest::parse(pem.as_bytes()).unwrap();
        let usages: Vec<String> = usages.split(',').map(str::to_owned).collect();
        check(signer, &request, &usages).err().unwrap_or_default()
    }

    #[test]
    fn each_signer_takes_requests_of_its_own_form() {
        let node = ("system:node:w1", "system:nodes");
        let usages = "client auth,digital signature,key encipherment";
        for (signer, names, subject, usages, text) in [
            (NODE_CLIENT, [].as_slice(), node, usages, ""),
            (NODE_CLIENT, &[], node, "client auth,digital signature", ""),
            (
                NODE_CLIENT,
                &[],
                node,
                "client auth",
                "usages did not match [client auth digital signature key encipherment]",
            ),
            (NODE_CLIENT, &["w1"], node, usages, "DNS subjectAltNames are not allowed"),
            (NODE_CLIENT, &["192.0.2.1"], node, usages, "IP subjectAltNames are not allowed"),
            (
                NODE_CLIENT,
                &[],
                ("system:node:w1", "system:masters"),
                usages,
                "subject organization is not system:nodes",
            ),
            (
                NODE_CLIENT,
                &[],
                ("admin", "system:nodes"),
                usages,
                "subject common name does not begin with system:node:",
            ),
            (NODE_SERVING, &["w1"], node, "digital signature,server auth", ""),
            (
                NODE_SERVING,
                &[],
                node,
                "digital signature,server auth",
                "DNS or IP subjectAltName is required",
            ),
            (
                NODE_SERVING,
                &["w1"],
                node,
                usages,
                "usages did not match [digital signature key encipherment server auth]",
            ),
            (CLIENT_SIGNER, &[], ("alice", "devs"), "client auth", ""),
            (
                CLIENT_SIGNER,
                &[],
                ("alice", "devs"),
                "server auth",
                "invalid usage for client certificate: server auth",
            ),
            (
                CLIENT_SIGNER,
                &[],
                ("alice", "devs"),
                "digital signature",
                "missing required usage for client certificate: client auth",
            ),
        ] {
            assert_eq!(ask(signer, names, subject, usages), text, "{signer} {subject:?} {usages}");
        }
    }
}
