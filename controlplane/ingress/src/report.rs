//! Reports what is wrong with an Ingress as Warning events.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::networking::v1::Ingress;
use kijabi_client::Key;
use kijabi_client::events::{EventApi, EventType, Recorder};
use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks::Shutdown;
use kijabi_model::well_known::INGRESS_CLASS;
use serde_json::json;

use crate::class::{CONTROLLER, class_of};
use crate::failure::Problem;
use crate::metrics;
use crate::site::Compiled;

/// How often a lasting problem is reported again. Events expire after an hour.
pub(crate) const REPEAT: Duration = Duration::from_secs(20 * 60);

pub(crate) struct Reporter {
    events: Recorder,
    /// When each current problem was last reported, by the UID of its Ingress.
    reported: BTreeMap<(Option<String>, Problem), Instant>,
}

impl Reporter {
    pub(crate) fn new(client: kube::Client, address: IpAddr, shutdown: Shutdown) -> Self {
        let instance = address.to_string();
        let events = Recorder::spawn(client, "kijabi-ingress", instance, EventApi::Core, shutdown);
        Self { events, reported: BTreeMap::new() }
    }

    /// Takes all current problems: each Ingress's own and `others`. The class of `strays` is missing.
    pub(crate) fn report(
        &mut self,
        all: &[Arc<Compiled>],
        strays: &[Arc<Ingress>],
        mut others: Vec<Problem>,
    ) {
        let ingresses = all.iter().map(|it| &it.ingress).chain(strays);
        let ingresses: BTreeMap<_, _> = ingresses.map(|it| (Key::of(&**it), it)).collect();
        others.extend(strays.iter().map(|it| unknown_class(it)));
        let (before, now) = (std::mem::take(&mut self.reported), clock::now());
        for problem in all.iter().flat_map(|it| it.problems.iter().cloned()).chain(others) {
            let Some(&ingress) = ingresses.get(&problem.ingress) else { continue };
            let entry = (ingress.metadata.uid.clone(), problem);
            let recent = before.get(&entry).copied().filter(|at| now - *at < REPEAT);
            if recent.is_none() {
                let Problem { ingress: key, reason, message } = &entry.1;
                tracing::warn!(ingress = %key, reason, problem = message, "problem with an Ingress");
                self.events.note(&**ingress, EventType::Warning, reason, "", message.clone());
            }
            self.reported.insert(entry, recent.unwrap_or(now));
        }
        if before != self.reported || before.is_empty() {
            metrics::set_problems(self.reported.keys().map(|(_, it)| (&it.ingress, it.reason)));
        }
    }
}

fn unknown_class(ingress: &Ingress) -> Problem {
    let name = class_of(ingress).unwrap_or_default();
    // The old annotation can be any text, and an administrator will paste this command.
    let is_plain = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || ".-".contains(it);
    let message = if (1..=253).contains(&name.len()) && name.chars().all(is_plain) {
        let class = json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
            "metadata": {"name": name}, "spec": {"controller": CONTROLLER}});
        format!(
            "There is no IngressClass {name}. Install its controller, or have the built-in one \
             serve it: echo '{class}' | kubectl create -f -"
        )
    } else {
        format!("No IngressClass can have the name in the annotation {INGRESS_CLASS}")
    };
    Problem::new(&Key::of(ingress), "UnknownClass", message)
}
