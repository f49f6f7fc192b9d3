//! Counts recent failures of workloads' requests, webhook calls, ingress routes and DNS lookups, for
//! `kijabi why`.
//!
//! They stay in this server's memory, so a flood causes no write. Each object and each namespace has
//! its own share of the table.

use std::collections::BTreeMap;

use kijabi_common::clock;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::base::request::RequestInfo;
use crate::base::user::User;

const PER_OBJECT_MAX: usize = 8;
const PER_NAMESPACE_MAX: usize = 32;
const NAMESPACES_MAX: usize = 128;
const NAME_BYTES_MAX: usize = 340;
const MESSAGE_BYTES_MAX: usize = 500;
const RETENTION_MS: u64 = 15 * 60_000;

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Source {
    #[default]
    Authorization,
    Admission,
    /// A request for a resource or version that is not served.
    Unserved,
    Webhook,
    Ingress,
    Dns,
}

/// What a service account asked for.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Attempt {
    pub(crate) account: String,
    pub(crate) verb: String,
    pub(crate) group: String,
    pub(crate) resource: String,
    pub(crate) subresource: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
}

/// Failures of one kind that concern one object.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Failure {
    pub(crate) source: Source,
    /// The object's, as `plural.group`.
    pub(crate) resource: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// Empty if it is not known.
    pub(crate) uid: String,
    /// What failed: a request, a webhook, a route or a host.
    pub(crate) key: String,
    /// The latest failure's message.
    pub(crate) message: String,
    pub(crate) code: u16,
    pub(crate) count: u64,
    pub(crate) successes: u64,
    /// Whether the latest attempt succeeded.
    pub(crate) recovered: bool,
    /// In milliseconds since 1970.
    pub(crate) last: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) request: Option<Attempt>,
}

impl Failure {
    fn is_same(&self, other: &Self) -> bool {
        self.source == other.source && self.key == other.key && self.has_object_of(other)
    }

    fn has_object_of(&self, other: &Self) -> bool {
        self.name == other.name && self.uid == other.uid && self.resource == other.resource
    }

    fn shorten(&mut self) {
        let Self { resource, namespace, name, uid, key, message, request, .. } = self;
        let asked = request.iter_mut().flat_map(|it| {
            [&mut it.group, &mut it.resource, &mut it.subresource, &mut it.namespace, &mut it.name]
        });
        let names = [resource, namespace, name, uid, key].into_iter().chain(asked);
        for (text, max) in
            names.map(|it| (it, NAME_BYTES_MAX)).chain([(message, MESSAGE_BYTES_MAX)])
        {
            text.truncate(
                (0..=max.min(text.len())).rfind(|end| text.is_char_boundary(*end)).unwrap_or(0),
            );
            text.shrink_to_fit();
        }
    }
}

/// By namespace, each list with its latest failure last.
#[derive(Debug, Default)]
pub(crate) struct Failures(Mutex<BTreeMap<String, Vec<Failure>>>);

impl Failures {
    /// Counts a failed request for a resource, if a service account made it. People see their errors.
    pub(crate) fn of_request(
        &self,
        source: Source,
        user: &User,
        info: &RequestInfo,
        message: &str,
    ) {
        let Some((namespace, account)) = user.service_account().filter(|_| info.is_resource) else {
            return;
        };
        let extra =
            |key: &str| user.extra.get(&format!("authentication.kubernetes.io/{key}"))?.first();
        let (resource, name, uid) = match extra("pod-name").zip(extra("pod-uid")) {
            Some((name, uid)) => ("pods", name.as_str(), uid),
            None => ("serviceaccounts", account, &user.uid),
        };
        self.add(Failure {
            source,
            resource: resource.into(),
            namespace: namespace.into(),
            name: name.into(),
            uid: uid.clone(),
            key: format!("{} {}.{}/{}", info.verb, info.resource, info.api_group, info.subresource),
            message: message.into(),
            count: 1,
            request: Some(Attempt {
                account: account.into(),
                verb: info.verb.into(),
                group: info.api_group.clone(),
                resource: info.resource.clone(),
                subresource: info.subresource.clone(),
                namespace: info.namespace.clone(),
                name: info.name.clone(),
            }),
            ..Failure::default()
        });
    }

    /// Adds the counts. A count of zero only reports successes after a known failure.
    pub(crate) fn add(&self, mut failure: Failure) {
        failure.shorten();
        self.insert(Failure { last: clock::wall_ms(), ..failure });
    }

    fn insert(&self, mut new: Failure) {
        let mut all = self.0.lock();
        if new.count == 0 {
            if let Some(old) =
                all.get_mut(&new.namespace).into_iter().flatten().find(|it| it.is_same(&new))
            {
                (old.successes, old.recovered) =
                    (old.successes.saturating_add(new.successes), true);
            }
            return;
        }
        if all.len() >= NAMESPACES_MAX && !all.contains_key(&new.namespace) {
            let quietest = all.iter().min_by_key(|(_, list)| list.last().map(|it| it.last));
            let quietest = quietest.map(|it| it.0.clone()).unwrap_or_default();
            all.remove(&quietest);
        }
        let list = all.entry(new.namespace.clone()).or_default();
        list.retain(|it| it.last + RETENTION_MS > new.last);
        if let Some(at) = list.iter().position(|it| it.is_same(&new)) {
            let old = list.remove(at);
            new.count = new.count.saturating_add(old.count);
            new.successes = new.successes.saturating_add(old.successes);
        } else if list.iter().filter(|it| it.has_object_of(&new)).count() >= PER_OBJECT_MAX {
            list.remove(list.iter().position(|it| it.has_object_of(&new)).unwrap_or_default());
        } else if list.len() >= PER_NAMESPACE_MAX {
            list.remove(0);
        }
        list.push(new);
    }

    pub(crate) fn recent(&self, now: u64) -> Vec<Failure> {
        self.0
            .lock()
            .values()
            .flatten()
            .filter(|it| it.last + RETENTION_MS > now)
            .cloned()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(namespace: &str, name: &str, key: &str) -> Failure {
        Failure {
            namespace: namespace.into(),
            name: name.into(),
            key: key.into(),
            count: 1,
            ..Failure::default()
        }
    }

    #[test]
    fn a_flood_fills_only_its_own_share() {
        let (table, numbers) = (Failures::default(), || (0..1_000).map(|it| it.to_string()));
        table.insert(failure("quiet", "a", ""));
        table.insert(failure("loud", "neighbour", ""));
        numbers().for_each(|key| table.insert(failure("loud", "a", &key)));
        assert_eq!(table.recent(0).len(), 2 + PER_OBJECT_MAX);
        numbers().for_each(|name| table.insert(failure("loud", &name, "")));
        assert_eq!(table.recent(0).len(), 1 + PER_NAMESPACE_MAX);
        numbers().for_each(|namespace| table.insert(failure(&namespace, "a", "")));
        assert_eq!(table.0.lock().len(), NAMESPACES_MAX);
        assert!(table.recent(RETENTION_MS).is_empty());
    }

    #[test]
    fn repeats_add_up_and_a_success_marks_only_what_has_failed() {
        let table = Failures::default();
        for (key, count) in [("a", 2), ("a", 3), ("a", 0), ("b", 0)] {
            table.add(Failure { count, message: "키".repeat(1_000), ..failure("n", "web", key) });
        }
        let all: Vec<_> =
            table.recent(0).iter().map(|it| (it.count, it.recovered, it.message.len())).collect();
        assert_eq!(all, [(5, true, 498)]);
    }
}
