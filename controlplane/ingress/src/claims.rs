//! Orders the claims of namespaces on each host by when they appeared.
//!
//! The age of an Ingress does not tell that, because an edit can add a host to an old one. So the
//! order is remembered. Where ages would give another, it is also recorded on the IngressClass,
//! which tenants cannot write. The record overrides memory, so all machines come to agree, and one
//! that has just started has nothing to add to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::networking::v1::IngressClass;
use kijabi_client::errors::{code_of, message_of};
use kijabi_model::well_known::ingress::HOST_CLAIMS;
use kube::ResourceExt as _;
use kube::api::{Api, Patch, PatchParams};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::limits::CLAIMS_RECORD_BYTES_MAX;
use crate::site::Compiled;

/// A namespace's claim on a host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Claim {
    /// It has a rule for the host.
    Rule(String),
    /// It owns the wildcard that covers the host.
    Wildcard(String),
}

/// The claims on each host, earliest first.
type Orders = BTreeMap<String, Vec<Claim>>;

#[derive(Debug, Default)]
pub(crate) struct Claims {
    orders: Orders,
    /// The hosts of several namespaces whose order is not that of their Ingresses' ages.
    reordered: BTreeSet<String>,
}

impl Claim {
    pub(crate) fn namespace(&self) -> &str {
        let (Self::Rule(namespace) | Self::Wildcard(namespace)) = self;
        namespace
    }

    fn other_kind(&self) -> Self {
        match self.clone() {
            Self::Rule(namespace) => Self::Wildcard(namespace),
            Self::Wildcard(namespace) => Self::Rule(namespace),
        }
    }
}

impl Claims {
    /// The claims of `all`, which is ordered from the oldest. New ones come after the present ones.
    pub(crate) fn next(&self, all: &[Arc<Compiled>], class: Option<&IngressClass>) -> Self {
        let (ages, recorded, mut next) = (ages(all), recorded(class), Self::default());
        // Wildcards sort first, so their owners are known when the hosts below them come.
        for (&host, namespaces) in &ages {
            let rules = namespaces.iter().map(|(name, age)| (*age, Claim::Rule((*name).into())));
            let (mut by_age, mut inherited) = (rules.collect::<Vec<_>>(), None);
            if let Some(wide) = wildcard(host).filter(|it| it != host)
                && let Some(owner) = next.on(&wide).first()
                && let Some(age) = ages.get(wide.as_str()).and_then(|it| it.get(owner.namespace()))
            {
                let claim = Claim::Wildcard(owner.namespace().to_owned());
                // The wildcard was serving this host before any rule named it.
                inherited = (self.on(&wide).first() == Some(owner)).then(|| claim.clone());
                by_age.push((*age, claim));
            }
            by_age.sort();
            let by_age: Vec<Claim> = by_age.into_iter().map(|(_, claim)| claim).collect();
            let known = recorded.get(host).into_iter().flatten().chain(self.on(host));
            let mut unplaced: BTreeSet<&Claim> = by_age.iter().collect();
            // A namespace keeps its place when it changes between the host and its wildcard.
            let known: Vec<&Claim> = known
                .filter_map(|it| {
                    unplaced.get(it).or_else(|| unplaced.get(&it.other_kind())).copied()
                })
                .collect();
            let order =
                known.into_iter().chain(&inherited).chain(&by_age).filter(|it| unplaced.remove(it));
            let order: Vec<Claim> = order.cloned().collect();
            let is_contested = order.windows(2).any(|it| it[0].namespace() != it[1].namespace());
            if is_contested && order != by_age {
                next.reordered.insert(host.to_owned());
            }
            next.orders.insert(host.to_owned(), order);
        }
        next
    }

    pub(crate) fn on(&self, host: &str) -> &[Claim] {
        self.orders.get(host).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn hosts(&self) -> impl Iterator<Item = &String> {
        self.orders.keys()
    }

    /// What the class should record. Hosts that it has already come first, so that a flood of new
    /// conflicts cannot push them out.
    fn wanted(&self, recorded: &Orders) -> Orders {
        let mut hosts: Vec<&String> = self.reordered.iter().collect();
        hosts.sort_by_key(|host| !recorded.contains_key(*host));
        let (mut wanted, mut room) = (Orders::new(), CLAIMS_RECORD_BYTES_MAX);
        for host in hosts {
            let order = self.on(host);
            if let Some(left) = room.checked_sub(json!([host, order]).to_string().len()) {
                room = left;
                wanted.insert(host.clone(), order.to_vec());
            }
        }
        wanted
    }

    /// Brings the record up to date. Returns false if that must be tried again.
    pub(crate) async fn record(&self, client: &kube::Client, class: &IngressClass) -> bool {
        let recorded = recorded(Some(class));
        let wanted = self.wanted(&recorded);
        if let unrecorded @ 1.. = self.reordered.len() - wanted.len() {
            tracing::warn!(
                unrecorded,
                "too many contested hosts: a restart may change their owners"
            );
        }
        if wanted == recorded {
            return true;
        }
        let text = (!wanted.is_empty()).then(|| json!(wanted).to_string());
        let patch = json!({"metadata": {"resourceVersion": class.metadata.resource_version,
            "annotations": {HOST_CLAIMS: text}}});
        let api: Api<IngressClass> = Api::all(client.clone());
        match api.patch(&class.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await {
            // The class has changed, which starts another pass.
            Err(error) if matches!(code_of(&error), 404 | 409) => true,
            Err(error) => {
                tracing::warn!(error = message_of(&error), "cannot record the owners of hosts");
                false
            }
            Ok(_) => true,
        }
    }
}

/// For each host, the namespaces that name it, each with the index of its oldest such Ingress.
fn ages(all: &[Arc<Compiled>]) -> BTreeMap<&str, BTreeMap<&str, usize>> {
    let mut ages = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (age, compiled) in all.iter().enumerate() {
        let namespace = compiled.site.key.namespace.as_str();
        for host in compiled.hosts.keys().filter(|host| !host.is_empty()) {
            ages.entry(host.as_str()).or_default().entry(namespace).or_insert(age);
        }
    }
    ages
}

/// A damaged record counts as none, and is rewritten from memory.
fn recorded(class: Option<&IngressClass>) -> Orders {
    let text = class.and_then(|it| it.annotations().get(HOST_CLAIMS));
    text.and_then(|it| serde_json::from_str(it).ok()).unwrap_or_default()
}

/// The wildcard host that covers `host`.
pub(crate) fn wildcard(host: &str) -> Option<String> {
    host.split_once('.').map(|(_, domain)| format!("*.{domain}"))
}
