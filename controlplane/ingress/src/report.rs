//! Reports what is wrong with an Ingress as Warning events.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kijabi_client::Key;
use kijabi_client::events::{EventApi, EventType, Recorder};
use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks::Shutdown;

use crate::limits::MESSAGE_MAX;
use crate::metrics;
use crate::site::Compiled;

/// How often a lasting problem is reported again. Events expire after an hour.
pub(crate) const REPEAT: Duration = Duration::from_secs(20 * 60);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Problem {
    ingress: Key,
    reason: &'static str,
    pub(crate) message: String,
}

impl Problem {
    pub(crate) fn new(ingress: &Key, reason: &'static str, mut message: String) -> Self {
        if let Some((end, _)) = message.char_indices().nth(MESSAGE_MAX) {
            message = format!("{}...", &message[..end]);
        }
        Self { ingress: ingress.clone(), reason, message }
    }
}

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

    /// Takes all current problems: each Ingress's own and `others`.
    pub(crate) fn report(&mut self, all: &[Arc<Compiled>], others: Vec<Problem>) {
        let ingresses: BTreeMap<_, _> = all.iter().map(|it| (&it.site.key, &it.ingress)).collect();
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
