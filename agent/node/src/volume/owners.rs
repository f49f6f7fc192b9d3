//! Derives the owner of a pod's volume files from its security contexts.

use k8s_openapi::api::core::v1::Pod;

/// The user and the group that files made for a pod belong to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Owners {
    /// The user that all containers run as, if they have one in common.
    pub(super) user: Option<u32>,
    /// `fsGroup`.
    pub(super) group: Option<u32>,
}

impl Owners {
    pub(super) fn of(pod: &Pod) -> Self {
        let context = pod.spec.as_ref().and_then(|it| it.security_context.as_ref());
        let group = context.and_then(|it| it.fs_group);
        Self { user: common_user(pod), group: group.and_then(|id| u32::try_from(id).ok()) }
    }
}

/// An image's default user is unknown here, so every container must have an explicit one.
fn common_user(pod: &Pod) -> Option<u32> {
    let spec = pod.spec.as_ref()?;
    let of_pod = spec.security_context.as_ref().and_then(|it| it.run_as_user);
    let mut users = spec.init_containers.iter().flatten().chain(&spec.containers).map(|it| {
        let own = it.security_context.as_ref().and_then(|it| it.run_as_user);
        own.or(of_pod)
    });
    let first = users.next()??;
    users.all(|user| user == Some(first)).then_some(first).and_then(|id| u32::try_from(id).ok())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn files_belong_to_a_user_only_if_all_containers_run_as_it() {
        let user = |id: i64| json!({"runAsUser": id});
        let none = || json!({});
        let cases: [(Value, Value, [Value; 2], Option<u32>); 7] = [
            (none(), none(), [none(), none()], None),
            (user(7), none(), [none(), none()], Some(7)),
            (none(), user(7), [user(7), user(7)], Some(7)),
            (none(), none(), [user(7), user(7)], None),
            (user(7), none(), [none(), user(8)], None),
            (user(7), user(8), [user(8), user(8)], Some(8)),
            (user(0), none(), [none(), none()], Some(0)),
        ];
        for (of_pod, init, apps, wanted) in cases {
            let with = |context: &Value| json!({"name": "c", "securityContext": context});
            let spec = json!({"securityContext": of_pod, "initContainers": [with(&init)],
                              "containers": [with(&apps[0]), with(&apps[1])]});
            let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
            assert_eq!(Owners::of(&pod).user, wanted, "{spec}");
        }
    }
}
