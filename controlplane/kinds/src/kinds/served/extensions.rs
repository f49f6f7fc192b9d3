//! The served kinds that extend the API: CRDs, APIServices, and admission webhooks and policies.

use super::{COMMON, status};
use crate::kind::Kind;
use crate::kinds;
use crate::table;

pub(super) const API_SERVICE: Kind = Kind {
    group: "apiregistration.k8s.io",
    kind: "APIService",
    plural: "apiservices",
    singular: "apiservice",
    categories: &["api-extensions"],
    namespaced: false,
    subresources: &[status("APIService")],
    storage_prefix: "apiregistration.k8s.io/apiservices",
    schema: "io.k8s.kube-aggregator.pkg.apis.apiregistration.v1.APIService",
    strategy: &kinds::apiservice::ApiService,
    columns: table::API_SERVICE,
    ..COMMON
};

pub(super) const MUTATING_ADMISSION_POLICY: Kind = Kind {
    group: "admissionregistration.k8s.io",
    kind: "MutatingAdmissionPolicy",
    plural: "mutatingadmissionpolicies",
    singular: "mutatingadmissionpolicy",
    categories: &["api-extensions"],
    namespaced: false,
    storage_prefix: "mutatingadmissionpolicies",
    schema: "io.k8s.api.admissionregistration.v1.MutatingAdmissionPolicy",
    strategy: &kinds::admissionpolicy::AdmissionPolicy { is_mutating: true },
    columns: table::MUTATING_ADMISSION_POLICY,
    ..COMMON
};

pub(super) const MUTATING_ADMISSION_POLICY_BINDING: Kind = Kind {
    group: "admissionregistration.k8s.io",
    kind: "MutatingAdmissionPolicyBinding",
    plural: "mutatingadmissionpolicybindings",
    singular: "mutatingadmissionpolicybinding",
    categories: &["api-extensions"],
    namespaced: false,
    storage_prefix: "mutatingadmissionpolicybindings",
    schema: "io.k8s.api.admissionregistration.v1.MutatingAdmissionPolicyBinding",
    strategy: &kinds::admissionpolicy::AdmissionPolicyBinding { is_mutating: true },
    columns: table::ADMISSION_POLICY_BINDING,
    ..COMMON
};

pub(super) const MUTATING_WEBHOOK_CONFIGURATION: Kind = Kind {
    group: "admissionregistration.k8s.io",
    kind: "MutatingWebhookConfiguration",
    plural: "mutatingwebhookconfigurations",
    singular: "mutatingwebhookconfiguration",
    categories: &["api-extensions"],
    namespaced: false,
    storage_prefix: "mutatingwebhookconfigurations",
    schema: "io.k8s.api.admissionregistration.v1.MutatingWebhookConfiguration",
    strategy: &kinds::webhookconfiguration::WebhookConfiguration { is_mutating: true },
    columns: table::WEBHOOK_CONFIGURATION,
    ..COMMON
};

pub(super) const VALIDATING_ADMISSION_POLICY: Kind = Kind {
    group: "admissionregistration.k8s.io",
    kind: "ValidatingAdmissionPolicy",
    plural: "validatingadmissionpolicies",
    singular: "validatingadmissionpolicy",
    categories: &["api-extensions"],
    namespaced: false,
    subresources: &[status("ValidatingAdmissionPolicy")],
    storage_prefix: "validatingadmissionpolicies",
    schema: "io.k8s.api.admissionregistration.v1.ValidatingAdmissionPolicy",
    strategy: &kinds::admissionpolicy::AdmissionPolicy { is_mutating: false },
    columns: table::VALIDATING_ADMISSION_POLICY,
    ..COMMON
};

pub(super) const VALIDATING_ADMISSION_POLICY_BINDING: Kind = Kind {
    group: "admissionregistration.k8s.io",
    kind: "ValidatingAdmissionPolicyBinding",
    plural: "validatingadmissionpolicybindings",
    singular: "validatingadmissionpolicybinding",
    categories: &["api-extensions"],
    namespaced: false,
    storage_prefix: "validatingadmissionpolicybindings",
    schema: "io.k8s.api.admissionregistration.v1.ValidatingAdmissionPolicyBinding",
    strategy: &kinds::admissionpolicy::AdmissionPolicyBinding { is_mutating: false },
    columns: table::ADMISSION_POLICY_BINDING,
    ..COMMON
};

pub(super) const VALIDATING_WEBHOOK_CONFIGURATION: Kind = Kind {
    group: "admissionregistration.k8s.io",
    kind: "ValidatingWebhookConfiguration",
    plural: "validatingwebhookconfigurations",
    singular: "validatingwebhookconfiguration",
    categories: &["api-extensions"],
    namespaced: false,
    storage_prefix: "validatingwebhookconfigurations",
    schema: "io.k8s.api.admissionregistration.v1.ValidatingWebhookConfiguration",
    strategy: &kinds::webhookconfiguration::WebhookConfiguration { is_mutating: false },
    columns: table::WEBHOOK_CONFIGURATION,
    ..COMMON
};

pub(super) const CUSTOM_RESOURCE_DEFINITION: Kind = Kind {
    group: "apiextensions.k8s.io",
    kind: "CustomResourceDefinition",
    plural: "customresourcedefinitions",
    singular: "customresourcedefinition",
    short_names: &["crd", "crds"],
    categories: &["api-extensions"],
    namespaced: false,
    subresources: &[status("CustomResourceDefinition")],
    storage_prefix: "apiextensions.k8s.io/customresourcedefinitions",
    schema: "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceDefinition",
    strategy: &kinds::customresourcedefinition::CustomResourceDefinition,
    columns: table::CUSTOM_RESOURCE_DEFINITION,
    ..COMMON
};
