//! The served kinds for ingress and network policy.

use super::{COMMON, status};
use crate::kind::Kind;
use crate::kinds;
use crate::table;

pub(super) const INGRESS_CLASS: Kind = Kind {
    group: "networking.k8s.io",
    kind: "IngressClass",
    plural: "ingressclasses",
    singular: "ingressclass",
    namespaced: false,
    storage_prefix: "ingressclasses",
    schema: "io.k8s.api.networking.v1.IngressClass",
    strategy: &kinds::ingressclass::IngressClass,
    columns: table::INGRESS_CLASS,
    ..COMMON
};

pub(super) const INGRESS: Kind = Kind {
    group: "networking.k8s.io",
    kind: "Ingress",
    plural: "ingresses",
    singular: "ingress",
    short_names: &["ing"],
    subresources: &[status("Ingress")],
    storage_prefix: "ingress",
    schema: "io.k8s.api.networking.v1.Ingress",
    strategy: &kinds::ingress::Ingress,
    columns: table::INGRESS,
    ..COMMON
};

pub(super) const NETWORK_POLICY: Kind = Kind {
    group: "networking.k8s.io",
    kind: "NetworkPolicy",
    plural: "networkpolicies",
    singular: "networkpolicy",
    short_names: &["netpol"],
    storage_prefix: "networkpolicies",
    schema: "io.k8s.api.networking.v1.NetworkPolicy",
    strategy: &kinds::networkpolicy::NetworkPolicy,
    columns: table::NETWORK_POLICY,
    ..COMMON
};
