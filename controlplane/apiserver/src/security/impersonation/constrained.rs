//! Constrained impersonation (KEP-5284). It requires `impersonate:MODE` on each part of the
//! identity, and `impersonate-on:MODE:VERB` on the request's target.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use kijabi_model::name::dns1123_subdomain;

use super::{AUTHENTICATION, identity_parts, permission};
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::base::user::{MASTERS, NODE_PREFIX, NODES, User};
use crate::security::authz::Authorizer;

const ASSOCIATED_NODE: &str = "impersonate:associated-node";
const ARBITRARY_NODE: &str = "impersonate:arbitrary-node";
const SERVICE_ACCOUNT: &str = "impersonate:serviceaccount";
const USER_INFO: &str = "impersonate:user-info";
const NODE_NAME_KEY: &str = "authentication.kubernetes.io/node-name";
const VERBS: &str =
    "get list watch create update patch delete deletecollection post put head options";

/// All `impersonate-on` verbs, because the verb of a request is a static string.
static ON_VERBS: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let modes = [ASSOCIATED_NODE, ARBITRARY_NODE, SERVICE_ACCOUNT, USER_INFO].into_iter();
    modes.flat_map(|mode| VERBS.split(' ').map(move |verb| on_verb(mode, verb))).collect()
});

fn on_verb(mode: &str, verb: &str) -> String {
    format!("{}:{verb}", mode.replace("impersonate:", "impersonate-on:"))
}

/// The identity that `user` gets for `request`, if a mode allows it.
pub(super) async fn allowed(
    authorizer: &Authorizer,
    user: &User,
    wanted: &User,
    request: &RequestInfo,
) -> Result<Option<User>, ApiError> {
    'modes: for (mode, mut permissions) in modes(user, wanted) {
        let Some(verb) = ON_VERBS.get(&on_verb(mode, request.verb)) else { continue };
        permissions.insert(0, RequestInfo { verb: verb.as_str(), ..request.clone() });
        for one in &permissions {
            if !authorizer.allows(user, one).await? {
                continue 'modes;
            }
        }
        let mut granted = wanted.clone();
        if matches!(mode, ASSOCIATED_NODE | ARBITRARY_NODE) {
            granted.groups = vec![NODES.into()];
        }
        return Ok(Some(granted));
    }
    Ok(None)
}

/// The modes that can grant `wanted`, each with the permissions that it requires.
fn modes(user: &User, wanted: &User) -> Vec<(&'static str, Vec<RequestInfo>)> {
    let is_name_only = wanted.uid.is_empty() && wanted.groups.is_empty() && wanted.extra.is_empty();
    let node = wanted.name.strip_prefix(NODE_PREFIX);
    if let Some(node) = node.filter(|node| dns1123_subdomain(node).is_empty()) {
        let runs_there = user.service_account().is_some()
            && user.extra.get(NODE_NAME_KEY).is_some_and(|names| *names == [node]);
        return [(ASSOCIATED_NODE, "*", runs_there), (ARBITRARY_NODE, node, true)]
            .into_iter()
            .filter(|(_, _, applies)| *applies && is_name_only)
            .map(|(mode, name, _)| (mode, vec![permission(mode, AUTHENTICATION, "nodes", name)]))
            .collect();
    }
    let (mode, applies) = match wanted.service_account() {
        Some(_) => (SERVICE_ACCOUNT, is_name_only),
        None => (USER_INFO, is_ordinary(wanted)),
    };
    let parts = identity_parts(wanted).into_iter();
    let permissions =
        parts.map(|(_, resource, name)| permission(mode, AUTHENTICATION, &resource, &name));
    if applies { vec![(mode, permissions.collect())] } else { Vec::new() }
}

/// No rule grants `system:masters`, an empty value, or an extra key without a domain.
fn is_ordinary(wanted: &User) -> bool {
    let is_key = |key: &str| {
        key == key.to_lowercase()
            && key.split_once('/').is_some_and(|(domain, path)| {
                dns1123_subdomain(domain).is_empty() && !path.is_empty()
            })
    };
    !wanted.is_in(MASTERS)
        && !wanted.is_in("")
        && wanted
            .extra
            .iter()
            .all(|(key, values)| is_key(key) && values.iter().all(|one| !one.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pod_on_the_node_has_the_associated_mode() {
        let mut agent = User::of_account("g", "agent", "1");
        agent.extra.insert(NODE_NAME_KEY.into(), vec!["n1".into()]);
        let of = |name: &str, groups: &[&str]| -> Vec<&str> {
            let groups = groups.iter().map(|group| (*group).to_owned()).collect();
            let wanted = User { name: name.into(), groups, ..User::default() };
            modes(&agent, &wanted).into_iter().map(|(mode, _)| mode).collect()
        };
        assert_eq!(of("system:node:n1", &[]), [ASSOCIATED_NODE, ARBITRARY_NODE]);
        assert_eq!(of("system:node:n2", &[]), [ARBITRARY_NODE]);
        assert_eq!(of("system:node:n1", &["devs"]), [""; 0]);
        assert_eq!(of("system:serviceaccount:g:a", &["devs"]), [""; 0]);
        assert_eq!(of("alice", &["devs"]), [USER_INFO]);
        assert_eq!(of("alice", &[MASTERS]), [""; 0]);
    }
}
