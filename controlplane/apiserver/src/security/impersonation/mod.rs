//! Impersonation. Each part of the identity in the `Impersonate-*` headers is authorized
//! separately.
//!
//! The headers are always removed. Without a user name, the others are an error.

mod constrained;

use http::HeaderMap;
use percent_encoding::percent_decode_str;

use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::base::user::{ANONYMOUS, AUTHENTICATED, SERVICE_ACCOUNTS, UNAUTHENTICATED, User};
use crate::security::authz::Authorizer;

pub(crate) const USER: &str = "impersonate-user";
const UID: &str = "impersonate-uid";
const GROUP: &str = "impersonate-group";
const EXTRA_PREFIX: &str = "impersonate-extra-";

const AUTHENTICATION: &str = "authentication.k8s.io";

/// The effective user. Constrained impersonation applies only if `request` is given.
pub(crate) async fn impersonate(
    authorizer: &Authorizer,
    user: User,
    headers: &mut HeaderMap,
    request: Option<&RequestInfo>,
) -> Result<User, ApiError> {
    let wanted = take_wanted(headers)?;
    if wanted == User::default() {
        return Ok(user);
    }
    if wanted.name.is_empty() {
        return Err(ApiError::bad_request(format!(
            "requested {} without impersonating a user name",
            shown(&wanted)
        )));
    }
    for (group, resource, name) in identity_parts(&wanted) {
        let info = permission("impersonate", group, &resource, &name);
        if let Err(refusal) = authorizer.authorize(&user, &info).await {
            // Differs from Kubernetes: it tries the constrained modes first.
            let Some(request) = request else { return Err(refusal) };
            let allowed = Box::pin(constrained::allowed(authorizer, &user, &wanted, request));
            return allowed.await?.map(with_implied_groups).ok_or(refusal);
        }
    }
    Ok(with_implied_groups(wanted))
}

/// The attributes to authorize. A service account is namespaced, and an extra key is a subresource.
fn permission(verb: &'static str, group: &str, resource: &str, name: &str) -> RequestInfo {
    let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    let (namespace, name) = match name.split_once(':') {
        Some((namespace, name)) if resource == "serviceaccounts" => (namespace, name),
        _ => ("", name),
    };
    RequestInfo {
        is_resource: true,
        verb,
        api_group: group.into(),
        api_version: "v1".into(),
        namespace: namespace.into(),
        resource: resource.into(),
        subresource: subresource.into(),
        name: name.into(),
        ..RequestInfo::default()
    }
}

/// The group, resource and name of each part of the identity.
fn identity_parts(wanted: &User) -> Vec<(&'static str, String, String)> {
    let mut all = Vec::new();
    match wanted.service_account() {
        Some((namespace, name)) => {
            all.push(("", "serviceaccounts".into(), format!("{namespace}:{name}")));
        }
        None => all.push(("", "users".into(), wanted.name.clone())),
    }
    if !wanted.uid.is_empty() {
        all.push((AUTHENTICATION, "uids".into(), wanted.uid.clone()));
    }
    all.extend(wanted.groups.iter().map(|group| ("", "groups".into(), group.clone())));
    for (key, values) in &wanted.extra {
        let resource = format!("userextras/{key}");
        all.extend(values.iter().map(|value| (AUTHENTICATION, resource.clone(), value.clone())));
    }
    all
}

/// Adds the groups that authentication would have added.
fn with_implied_groups(mut user: User) -> User {
    if user.groups.is_empty()
        && let Some((namespace, _)) = user.service_account()
    {
        user.groups = vec![SERVICE_ACCOUNTS.into(), format!("{SERVICE_ACCOUNTS}:{namespace}")];
    }
    let everyone = if user.name == ANONYMOUS { UNAUTHENTICATED } else { AUTHENTICATED };
    if !user.is_in(AUTHENTICATED) && !user.is_in(UNAUTHENTICATED) {
        user.groups.push(everyone.into());
    }
    user
}

fn take_wanted(headers: &mut HeaderMap) -> Result<User, ApiError> {
    let mut wanted = User::default();
    let names: Vec<_> =
        headers.keys().filter(|name| name.as_str().starts_with("impersonate-")).cloned().collect();
    for name in names {
        let values: Result<Vec<String>, _> =
            headers.get_all(&name).iter().map(|v| v.to_str().map(str::to_owned)).collect();
        headers.remove(&name);
        let Ok(values) = values else {
            return Err(ApiError::bad_request(format!("header {name} is not text")));
        };
        match name.as_str() {
            USER => wanted.name = values.into_iter().next().unwrap_or_default(),
            UID => wanted.uid = values.into_iter().next().unwrap_or_default(),
            GROUP => wanted.groups = values,
            other => {
                let Some(key) = other.strip_prefix(EXTRA_PREFIX) else { continue };
                let key = percent_decode_str(key).decode_utf8_lossy().into_owned();
                wanted.extra.insert(key, values);
            }
        }
    }
    Ok(wanted)
}

/// The user as Go's `%#v` prints it, for the error message.
fn shown(user: &User) -> String {
    let list = |all: &[String]| {
        let quoted: Vec<_> = all.iter().map(|one| format!("{one:?}")).collect();
        format!("[]string{{{}}}", quoted.join(", "))
    };
    let groups = if user.groups.is_empty() { "[]string(nil)".into() } else { list(&user.groups) };
    let extra = if user.extra.is_empty() {
        "map[string][]string(nil)".to_owned()
    } else {
        let pairs: Vec<_> = user.extra.iter().map(|(k, v)| format!("{k:?}:{}", list(v))).collect();
        format!("map[string][]string{{{}}}", pairs.join(", "))
    };
    format!(
        "&user.DefaultInfo{{Name:{:?}, UID:{:?}, Groups:{groups}, Extra:{extra}}}",
        user.name, user.uid
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http::{HeaderName, HeaderValue};

    use super::*;
    use crate::backend::objects::fixture::Fixture;

    async fn act(groups: &[&str], wanted: &[(&str, &str)]) -> Result<User, ApiError> {
        let mut headers = HeaderMap::new();
        for (name, value) in wanted {
            let name = HeaderName::from_bytes(name.as_bytes()).unwrap();
            headers.append(name, HeaderValue::from_str(value).unwrap());
        }
        let groups = groups.iter().map(|g| (*g).to_owned()).collect();
        let user = User { name: "bob".into(), groups, ..User::default() };
        let authorizer = Authorizer::fixed(Arc::new(Fixture::default()));
        let outcome = impersonate(&authorizer, user, &mut headers, None).await;
        assert!(headers.is_empty(), "{headers:?}");
        outcome
    }

    #[tokio::test]
    async fn an_administrator_can_impersonate_any_user() {
        let admin = ["system:masters"];
        let alice = act(&admin, &[("Impersonate-User", "alice"), ("Impersonate-Group", "devs")]);
        let alice = alice.await.unwrap();
        assert_eq!(
            (alice.name.as_str(), alice.groups.join(",")),
            ("alice", "devs,system:authenticated".into())
        );
        let account = act(&admin, &[("Impersonate-User", "system:serviceaccount:g:a")]).await;
        assert_eq!(
            account.unwrap().groups,
            ["system:serviceaccounts", "system:serviceaccounts:g", "system:authenticated"]
        );
        let nobody = act(&admin, &[("Impersonate-User", "system:anonymous")]).await.unwrap();
        assert_eq!(nobody.groups, ["system:unauthenticated"]);
    }

    #[tokio::test]
    async fn unauthorized_or_invalid_impersonation_is_rejected() {
        let error = act(&["devs"], &[("Impersonate-User", "alice")]).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            r#"users "alice" is forbidden: User "bob" cannot impersonate resource "users" in API group "" at the cluster scope"#
        );
        let invalid = [("Impersonate-User", "system:serviceaccount:g:X_")];
        let error = act(&["devs"], &invalid).await.unwrap_err().to_string();
        assert!(error.contains(r#"cannot impersonate resource "users""#), "{error}");
        let error = act(&["system:masters"], &[("Impersonate-Group", "x")]).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            r#"requested &user.DefaultInfo{Name:"", UID:"", Groups:[]string{"x"}, Extra:map[string][]string(nil)} without impersonating a user name"#
        );
    }
}
