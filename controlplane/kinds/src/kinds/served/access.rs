//! The served kinds for authentication, authorization, RBAC and certificates.

use super::{COMMON, CREATE, STATUS_VERBS, status, subresource};
use crate::kind::Kind;
use crate::kinds;
use crate::table;

// Like Bindings, reviews are created but never stored.
pub(super) const SELF_SUBJECT_REVIEW: Kind = Kind {
    group: "authentication.k8s.io",
    kind: "SelfSubjectReview",
    plural: "selfsubjectreviews",
    singular: "selfsubjectreview",
    namespaced: false,
    verbs: CREATE,
    schema: "io.k8s.api.authentication.v1.SelfSubjectReview",
    strategy: &kinds::binding::Binding,
    ..COMMON
};

pub(super) const TOKEN_REVIEW: Kind = Kind {
    group: "authentication.k8s.io",
    kind: "TokenReview",
    plural: "tokenreviews",
    singular: "tokenreview",
    namespaced: false,
    verbs: CREATE,
    schema: "io.k8s.api.authentication.v1.TokenReview",
    strategy: &kinds::binding::Binding,
    ..COMMON
};

pub(super) const LOCAL_SUBJECT_ACCESS_REVIEW: Kind = Kind {
    group: "authorization.k8s.io",
    kind: "LocalSubjectAccessReview",
    plural: "localsubjectaccessreviews",
    singular: "localsubjectaccessreview",
    verbs: CREATE,
    schema: "io.k8s.api.authorization.v1.LocalSubjectAccessReview",
    strategy: &kinds::binding::Binding,
    ..COMMON
};

pub(super) const SELF_SUBJECT_ACCESS_REVIEW: Kind = Kind {
    group: "authorization.k8s.io",
    kind: "SelfSubjectAccessReview",
    plural: "selfsubjectaccessreviews",
    singular: "selfsubjectaccessreview",
    namespaced: false,
    verbs: CREATE,
    schema: "io.k8s.api.authorization.v1.SelfSubjectAccessReview",
    strategy: &kinds::binding::Binding,
    ..COMMON
};

pub(super) const SELF_SUBJECT_RULES_REVIEW: Kind = Kind {
    group: "authorization.k8s.io",
    kind: "SelfSubjectRulesReview",
    plural: "selfsubjectrulesreviews",
    singular: "selfsubjectrulesreview",
    namespaced: false,
    verbs: CREATE,
    schema: "io.k8s.api.authorization.v1.SelfSubjectRulesReview",
    strategy: &kinds::binding::Binding,
    ..COMMON
};

pub(super) const SUBJECT_ACCESS_REVIEW: Kind = Kind {
    group: "authorization.k8s.io",
    kind: "SubjectAccessReview",
    plural: "subjectaccessreviews",
    singular: "subjectaccessreview",
    namespaced: false,
    verbs: CREATE,
    schema: "io.k8s.api.authorization.v1.SubjectAccessReview",
    strategy: &kinds::binding::Binding,
    ..COMMON
};

pub(super) const CERTIFICATE_SIGNING_REQUEST: Kind = Kind {
    group: "certificates.k8s.io",
    kind: "CertificateSigningRequest",
    plural: "certificatesigningrequests",
    singular: "certificatesigningrequest",
    short_names: &["csr"],
    namespaced: false,
    subresources: &[
        subresource("approval", ("", "", "CertificateSigningRequest"), STATUS_VERBS),
        status("CertificateSigningRequest"),
    ],
    storage_prefix: "certificatesigningrequests",
    schema: "io.k8s.api.certificates.v1.CertificateSigningRequest",
    strategy: &kinds::certificatesigningrequest::CertificateSigningRequest,
    columns: table::CERTIFICATE_SIGNING_REQUEST,
    ..COMMON
};

pub(super) const CLUSTER_ROLE_BINDING: Kind = Kind {
    group: "rbac.authorization.k8s.io",
    kind: "ClusterRoleBinding",
    plural: "clusterrolebindings",
    singular: "clusterrolebinding",
    namespaced: false,
    storage_prefix: "clusterrolebindings",
    schema: "io.k8s.api.rbac.v1.ClusterRoleBinding",
    strategy: &kinds::rbac::Binding { cluster: true },
    columns: table::ROLE_BINDING,
    ..COMMON
};

pub(super) const CLUSTER_ROLE: Kind = Kind {
    group: "rbac.authorization.k8s.io",
    kind: "ClusterRole",
    plural: "clusterroles",
    singular: "clusterrole",
    namespaced: false,
    storage_prefix: "clusterroles",
    schema: "io.k8s.api.rbac.v1.ClusterRole",
    strategy: &kinds::rbac::Role { cluster: true },
    columns: table::ROLE,
    ..COMMON
};

pub(super) const ROLE_BINDING: Kind = Kind {
    group: "rbac.authorization.k8s.io",
    kind: "RoleBinding",
    plural: "rolebindings",
    singular: "rolebinding",
    storage_prefix: "rolebindings",
    schema: "io.k8s.api.rbac.v1.RoleBinding",
    strategy: &kinds::rbac::Binding { cluster: false },
    columns: table::ROLE_BINDING,
    ..COMMON
};

pub(super) const ROLE: Kind = Kind {
    group: "rbac.authorization.k8s.io",
    kind: "Role",
    plural: "roles",
    singular: "role",
    storage_prefix: "roles",
    schema: "io.k8s.api.rbac.v1.Role",
    strategy: &kinds::rbac::Role { cluster: false },
    columns: table::ROLE,
    ..COMMON
};

pub(super) const CLUSTER_TRUST_BUNDLE: Kind = Kind {
    group: "certificates.k8s.io",
    kind: "ClusterTrustBundle",
    plural: "clustertrustbundles",
    singular: "clustertrustbundle",
    namespaced: false,
    storage_prefix: "clustertrustbundles",
    schema: "io.k8s.api.certificates.v1.ClusterTrustBundle",
    strategy: &kinds::clustertrustbundle::ClusterTrustBundle,
    columns: &[table::NAME, table::text("SignerName", "The signer that the bundle belongs to.")],
    ..COMMON
};

pub(super) const POD_CERTIFICATE_REQUEST: Kind = Kind {
    group: "certificates.k8s.io",
    kind: "PodCertificateRequest",
    plural: "podcertificaterequests",
    singular: "podcertificaterequest",
    subresources: &[status("PodCertificateRequest")],
    storage_prefix: "podcertificaterequests",
    schema: "io.k8s.api.certificates.v1.PodCertificateRequest",
    strategy: &kinds::podcertificaterequest::PodCertificateRequest,
    columns: &[
        table::NAME,
        table::text("PodName", "The pod that gets the certificate."),
        table::text("ServiceAccountName", "Its service account."),
        table::text("NodeName", "Its node."),
        table::text("SignerName", "The signer that is asked."),
        table::text("State", "Pending, Issued, Denied or Failed."),
    ],
    ..COMMON
};
