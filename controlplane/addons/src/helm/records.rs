//! Keeps tenants from writing helm's records of a release that is installed as `cluster-admin`.
//!
//! helm keeps them in the target namespace, and runs the hooks and deletes the objects that they name.
//! An admission policy guards them.

use std::time::Duration;

use anyhow::Result;
use http::Method;
use serde_json::{Value, json};

use super::plan::{CHART_LABEL, Chart};
use super::{failure, get_owned};
use crate::api::{self, Api, items, path_of, text};
use crate::definitions::TRUST_RELEASE;

/// On the policy: the place of the records, once those from before it have been accepted. Until then
/// it also names a tenant's RoleBinding, whose removal must not make them trusted.
const ACCEPTED: &str = "kijabi.io/accepted-records";
/// The policy refuses this name to everybody, so a dry run shows whether it is in force.
const PROBE: &str = "kijabi-probe";
const PROBES_MAX: usize = 25;
const PROBE_PAUSE: Duration = Duration::from_millis(200);
const REFUSAL: &str = "only a cluster-admin may write the records of this HelmChart's release";
/// Less than all rights would admit operators that write Secrets for tenants. The exceptions are for
/// the storage migrator and the namespace controller.
const MAY_WRITE: &str = "authorizer.group('*').resource('*').check('*').allowed() \
    || (request.operation == 'UPDATE' && object == oldObject) \
    || (request.operation == 'DELETE' \
    && authorizer.group('').resource('secrets').check('delete').allowed())";

/// The policy and its binding.
pub(super) fn policy(chart: &Chart<'_>) -> [Value; 2] {
    let [mut policy, mut binding] =
        ["ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding"].map(|kind| {
            let mut made = chart.skeleton("admissionregistration.k8s.io/v1", kind, "helm-records");
            made["metadata"]["namespace"] = "".into();
            made
        });
    let namespace = json!({"kubernetes.io/metadata.name": chart.target_namespace()});
    let expression = format!("request.?name.orValue('') != '{PROBE}' && ({MAY_WRITE})");
    policy["spec"] = json!({
        "matchConstraints": {
            "namespaceSelector": {"matchLabels": namespace},
            "objectSelector": {"matchLabels": labels(chart)},
            "resourceRules": [{
                "apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets", "configmaps"],
                "operations": ["CREATE", "UPDATE", "DELETE"],
            }],
        },
        "validations": [{"expression": expression, "message": REFUSAL, "reason": "Forbidden"}],
    });
    binding["spec"] =
        json!({"policyName": policy["metadata"]["name"], "validationActions": ["Deny"]});
    [policy, binding]
}

/// What helm finds its records by.
fn labels(chart: &Chart<'_>) -> Value {
    json!({"owner": "helm", "name": chart.name()})
}

fn is_guarded(chart: &Chart<'_>) -> bool {
    chart.is_privileged() && chart.target_namespace() != "kube-system"
}

/// The `failurePolicy` of the next Job. The Job goes by `helm list`, in which a tenant's record under
/// another name can make the release look failed. So it may reinstall only if the guarded records agree.
pub(super) async fn failure_policy(api: &Api, chart: &Chart<'_>) -> Result<String> {
    let chosen = failure::policy(api, chart).await?;
    let is_unsafe = chosen == failure::REINSTALL
        && is_guarded(chart)
        && failure::is_deployed(api, chart).await?
        && tenants_binding(api, chart).await?.is_some();
    Ok(if is_unsafe { "retry".to_owned() } else { chosen })
}

/// Puts the policy in force. Returns why helm must not run, if a tenant may have written before that.
pub(super) async fn guard(api: &Api, chart: &Chart<'_>) -> Result<Option<String>> {
    let (name, target) = (chart.name(), chart.target_namespace());
    if !is_guarded(chart) {
        return Ok(None);
    }
    let (both, place) = (policy(chart), format!("{target}/{}", chart.driver()));
    let (mut is_accepted, mut tenant, doubted) = (true, None, format!("not {place}: "));
    for object in &both {
        let found = get_owned(api, chart, object).await?.unwrap_or_default();
        let state = text(&found["metadata"]["annotations"][ACCEPTED]);
        is_accepted &= state == place;
        tenant = state.strip_prefix(&doubted).map(str::to_owned);
    }
    if is_accepted {
        return Ok(None);
    }
    if !chart.trusts_release()
        && let Some(binding) = tenant.or(tenants_binding(api, chart).await?)
    {
        apply(api, chart, &format!("{doubted}{binding}")).await?;
        let risk = if is_enforced(api, chart).await? {
            failure::has_release(api, chart).await?.then_some("may have written")
        } else {
            Some("can write, because no ValidatingAdmissionPolicy stops them")
        };
        if let Some(risk) = risk {
            return Ok(Some(format!(
                "helm would run as cluster-admin and obey records that the subjects of the \
                 RoleBinding {target}/{binding} {risk}. If `helm -n {target} get all {name} \
                 --revision N` shows only the chart's objects and hooks for each revision in `helm \
                 history`, add the annotation {TRUST_RELEASE}: \"true\""
            )));
        }
    }
    apply(api, chart, &place).await.map(|()| None)
}

async fn apply(api: &Api, chart: &Chart<'_>, accepted: &str) -> Result<()> {
    for mut object in policy(chart) {
        object["metadata"]["annotations"][ACCEPTED] = accepted.into();
        api.apply(&path_of(&object), "helm-controller", &object).await?;
    }
    Ok(())
}

/// A RoleBinding of the target namespace, other than those for viewers and for this chart's accounts.
async fn tenants_binding(api: &Api, chart: &Chart<'_>) -> Result<Option<String>> {
    let path =
        api::path("rbac.authorization.k8s.io/v1", "rolebindings", chart.target_namespace(), "");
    let all = api.get(path.trim_end_matches('/')).await?.unwrap_or_default();
    let is_harmless = |binding: &Value| {
        let (labels, role) = (&binding["metadata"]["labels"], &binding["roleRef"]);
        let is_of_chart = (labels["app.kubernetes.io/managed-by"] == "Helm"
            && binding["metadata"]["annotations"]["meta.helm.sh/release-name"] == chart.name()
            && role["kind"] == "Role")
            || labels[CHART_LABEL] == chart.name();
        (role["kind"] == "ClusterRole" && role["name"] == "view")
            || (is_of_chart
                && items(&binding["subjects"]).iter().all(|it| it["kind"] == "ServiceAccount"))
    };
    let found = items(&all["items"]).iter().find(|it| !is_harmless(it));
    Ok(found.map(|it| text(&it["metadata"]["name"]).to_owned()))
}

async fn is_enforced(api: &Api, chart: &Chart<'_>) -> Result<bool> {
    let all = api::path("v1", "secrets", chart.target_namespace(), "");
    let path = format!("{}?dryRun=All", all.trim_end_matches('/'));
    let probe = json!({"metadata": {"name": PROBE, "labels": labels(chart)}});
    for _ in 0..PROBES_MAX {
        let (_, answer) = api.write(Method::POST, &path, &probe, &mut Vec::new()).await?;
        if text(&answer["message"]).contains(REFUSAL) {
            return Ok(true);
        }
        tokio::time::sleep(PROBE_PAUSE).await;
    }
    Ok(false)
}
