//! The requesting user, and the names of the built-in users and groups.
//!
//! After authentication every request has a user, if only `system:anonymous`.

use std::collections::BTreeMap;

use kijabi_model::name::{dns1123_label, dns1123_subdomain};
use serde_json::{Map, Value, json};

/// The user of a request without credentials.
pub(crate) const ANONYMOUS: &str = "system:anonymous";
/// The user of the server's own requests.
pub(crate) const API_SERVER: &str = "system:apiserver";
/// The group of requests without credentials.
pub(crate) const UNAUTHENTICATED: &str = "system:unauthenticated";
/// The group of everyone who proved an identity.
pub(crate) const AUTHENTICATED: &str = "system:authenticated";
/// The group that may do everything.
pub(crate) const MASTERS: &str = "system:masters";
/// The group of node agents.
pub(crate) const NODES: &str = "system:nodes";
/// The prefix of a kubelet's user name.
pub(crate) const NODE_PREFIX: &str = "system:node:";
/// The prefix of `system:serviceaccount:<namespace>:<name>`.
pub(crate) const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";
/// The group of all service accounts.
pub(crate) const SERVICE_ACCOUNTS: &str = "system:serviceaccounts";

/// An authenticated (or anonymous, or impersonated) identity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct User {
    /// The name, such as `kubernetes-admin` or `system:node:worker-1`.
    pub(crate) name: String,
    /// The uid, empty for certificates.
    pub(crate) uid: String,
    /// The groups, in the order authentication found them.
    pub(crate) groups: Vec<String>,
    /// Extra attributes, such as a token's bound pod.
    pub(crate) extra: BTreeMap<String, Vec<String>>,
}

/// A user as the `UserInfo` of reviews, certificate requests and audit events.
pub(crate) fn user_info(user: &User) -> Value {
    let mut info = Map::new();
    let mut put = |field: &str, value: Value, is_empty: bool| {
        if !is_empty {
            info.insert(field.into(), value);
        }
    };
    put("username", user.name.as_str().into(), user.name.is_empty());
    put("uid", user.uid.as_str().into(), user.uid.is_empty());
    put("groups", user.groups.clone().into(), user.groups.is_empty());
    put("extra", json!(user.extra), user.extra.is_empty());
    Value::Object(info)
}

impl User {
    /// The user of a request without credentials.
    pub(crate) fn anonymous() -> Self {
        Self { name: ANONYMOUS.into(), groups: vec![UNAUTHENTICATED.into()], ..Self::default() }
    }

    /// The user that a service account is.
    pub(crate) fn of_account(namespace: &str, name: &str, uid: &str) -> Self {
        Self {
            name: format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}"),
            uid: uid.into(),
            groups: vec![SERVICE_ACCOUNTS.into(), format!("{SERVICE_ACCOUNTS}:{namespace}")],
            extra: BTreeMap::new(),
        }
    }

    /// Whether the user is in `group`.
    pub(crate) fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|one| one == group)
    }

    /// Whether no identity was proved.
    pub(crate) fn is_anonymous(&self) -> bool {
        self.name == ANONYMOUS
    }

    /// The node this user is the agent of, if it is one.
    pub(crate) fn node(&self) -> Option<&str> {
        if !self.is_in(NODES) {
            return None;
        }
        self.name.strip_prefix(NODE_PREFIX).filter(|node| !node.is_empty())
    }

    /// Namespace and name of the service account this user is, if it is one.
    pub(crate) fn service_account(&self) -> Option<(&str, &str)> {
        let (namespace, name) = self.name.strip_prefix(SERVICE_ACCOUNT_PREFIX)?.split_once(':')?;
        let is_valid = dns1123_label(namespace).is_empty() && dns1123_subdomain(name).is_empty();
        is_valid.then_some((namespace, name))
    }
}

/// The result of verifying a connection's client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PeerIdentity {
    /// No certificate was presented.
    None,
    /// A certificate signed by the client CA.
    Verified {
        /// The certificate's subject.
        user: User,
        /// Its expiry, in seconds since the epoch.
        not_after: i64,
    },
    /// An untrusted or expired certificate, or one without client usage.
    Refused,
    /// A front proxy, which may assert other users, with its own identity.
    Proxy(Box<Self>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_a_member_of_the_nodes_group_with_a_node_name() {
        let mut user = User { name: "system:node:w1".into(), ..User::default() };
        assert_eq!(user.node(), None);
        user.groups.push(NODES.into());
        assert_eq!(user.node(), Some("w1"));
    }

    #[test]
    fn a_service_account_name_has_exactly_two_parts() {
        let named = |name: &str| User { name: name.into(), ..User::default() };
        assert_eq!(named("system:serviceaccount:a:b").service_account(), Some(("a", "b")));
        for bad in ["system:serviceaccount:a", "system:serviceaccount:a:", "x:a:b"] {
            assert_eq!(named(bad).service_account(), None, "{bad}");
        }
    }
}
