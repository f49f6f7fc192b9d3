//! The CertificateApproval, CertificateSigning, CertificateSubjectRestriction and
//! ClusterTrustBundleAttest plugins.
//!
//! Approval and signing are authorized against the stored request's signer, not the one in the
//! body.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use kijabi_credentials::CertificateRequest;
use kijabi_model::well_known::CLIENT_SIGNER;
use serde_json::Value;

use super::{Attributes, Operation, Plugin};
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::base::user::{MASTERS, User};
use crate::security::authz::Authorizer;

const GROUP: &str = "certificates.k8s.io";
const REQUESTS: &str = "certificatesigningrequests";

/// Requires a verb on the signer for updates of a CSR's subresource.
pub(super) struct SignerAuthorization {
    authorizer: Authorizer,
    name: &'static str,
    subresource: &'static str,
    verb: &'static str,
}

impl SignerAuthorization {
    /// Approving or denying requires `approve`.
    pub(super) fn approval(authorizer: Authorizer) -> Self {
        Self { authorizer, name: "CertificateApproval", subresource: "approval", verb: "approve" }
    }

    /// Changing the certificate or the conditions through `status` requires `sign`.
    pub(super) fn signing(authorizer: Authorizer) -> Self {
        Self { authorizer, name: "CertificateSigning", subresource: "status", verb: "sign" }
    }

    async fn check(&self, attributes: &Attributes<'_>, signer: &str) -> Result<(), ApiError> {
        if is_authorized_for_signer(&self.authorizer, attributes.user, self.verb, signer).await? {
            return Ok(());
        }
        let why =
            format!("user not permitted to {} requests with signerName {signer:?}", self.verb);
        Err(attributes.forbidden(&why))
    }
}

impl Plugin for SignerAuthorization {
    fn name(&self) -> &'static str {
        self.name
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let is_ours = attributes.kind.group == GROUP
            && attributes.kind.plural == REQUESTS
            && attributes.subresource == self.subresource
            && attributes.operation == Operation::Update;
        let old = attributes.old.filter(|_| is_ours);
        let changes = |old: &Value, new: &Value| {
            let changed = |field: &str| old["status"][field] != new["status"][field];
            self.subresource != "status" || changed("certificate") || changed("conditions")
        };
        match (old, object) {
            (Some(old), Some(new)) if changes(old, new) => {
                let signer = old["spec"]["signerName"].as_str().unwrap_or_default();
                Box::pin(self.check(attributes, signer))
            }
            _ => Box::pin(std::future::ready(Ok(()))),
        }
    }
}

/// Rejects requests for client certificates in `system:masters`.
pub(super) struct SubjectRestriction;

impl Plugin for SubjectRestriction {
    fn name(&self) -> &'static str {
        "CertificateSubjectRestriction"
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let is_new =
            attributes.is_object(GROUP, REQUESTS) && attributes.operation == Operation::Create;
        let spec = object.filter(|_| is_new).map(|object| &object["spec"]);
        let refused = spec.filter(|spec| spec["signerName"] == CLIENT_SIGNER).and_then(|spec| {
            let pem = STANDARD.decode(spec["request"].as_str().unwrap_or_default());
            match CertificateRequest::parse(&pem.unwrap_or_default()) {
                Err(error) => Some(format!("failed to parse CSR: {error}")),
                Ok(request) => {
                    request.organizations().iter().any(|one| one == MASTERS).then(|| {
                        format!("use of {CLIENT_SIGNER} signer with {MASTERS} group is not allowed")
                    })
                }
            }
        });
        let outcome = refused.map_or(Ok(()), |why| Err(attributes.forbidden(&why)));
        Box::pin(std::future::ready(outcome))
    }
}

/// Whether a user has `verb` on a signer, or on all signers of its domain.
pub(crate) async fn is_authorized_for_signer(
    authorizer: &Authorizer,
    user: &User,
    verb: &'static str,
    signer: &str,
) -> Result<bool, ApiError> {
    let domain = signer.split('/').next().unwrap_or_default();
    for name in [signer.to_owned(), format!("{domain}/*")] {
        let info = RequestInfo {
            is_resource: true,
            verb,
            api_group: GROUP.into(),
            api_version: "*".into(),
            resource: "signers".into(),
            name,
            ..RequestInfo::default()
        };
        if authorizer.allows(user, &info).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Writing a signer's ClusterTrustBundle requires `attest` on that signer.
pub(super) struct Attestation(pub(super) Authorizer);

impl Plugin for Attestation {
    fn name(&self) -> &'static str {
        "ClusterTrustBundleAttest"
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        // The garbage collector changes owners and finalizers. Labels count: pods select by them.
        let is_changed = |new: &&Value| {
            attributes.old.is_none_or(|old| {
                ["/spec", "/metadata/labels", "/metadata/annotations"]
                    .iter()
                    .any(|it| new.pointer(it) != old.pointer(it))
            })
        };
        let bundle = object
            .filter(|_| attributes.is_object(GROUP, "clustertrustbundles"))
            .filter(is_changed);
        let Some(signer) = bundle.and_then(|it| it["spec"]["signerName"].as_str()) else {
            return Box::pin(std::future::ready(Ok(())));
        };
        Box::pin(async move {
            if is_authorized_for_signer(&self.0, attributes.user, "attest", signer).await? {
                return Ok(());
            }
            Err(attributes
                .forbidden(&format!("user not permitted to attest for signerName {signer:?}")))
        })
    }
}
