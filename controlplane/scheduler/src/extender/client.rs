//! An extender's configuration, and calls to it in bounded time and memory.

use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use kijabi_common::duration;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::config::require;
use crate::limits;
use crate::pod::PodInfo;

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// One entry of `extenders`. An empty verb is not called.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct ExtenderSpec {
    url_prefix: String,
    pub(super) filter_verb: String,
    pub(super) preempt_verb: String,
    pub(super) prioritize_verb: String,
    pub(super) bind_verb: String,
    pub(super) weight: u32,
    #[serde(rename = "enableHTTPS")]
    enable_https: bool,
    tls_config: Tls,
    http_timeout: Option<String>,
    pub(super) node_cache_capable: bool,
    managed_resources: Vec<ManagedResource>,
    pub(super) ignorable: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Tls {
    insecure: bool,
    server_name: Option<String>,
    cert_file: Option<String>,
    key_file: Option<String>,
    ca_file: Option<String>,
    cert_data: Option<String>,
    key_data: Option<String>,
    ca_data: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct ManagedResource {
    name: String,
    ignored_by_scheduler: bool,
}

pub(crate) struct Extender {
    pub(super) spec: ExtenderSpec,
    client: kube::Client,
    timeout: Duration,
}

pub(crate) fn validate(all: &[ExtenderSpec]) -> Result<(), String> {
    for (at, spec) in all.iter().enumerate() {
        let check = |holds, what: &str| require(holds, &format!("extenders[{at}].{what}"));
        let is_url =
            ["http://", "https://"].iter().any(|scheme| spec.url_prefix.starts_with(scheme));
        check(is_url, "urlPrefix: must be an http or https URL")?;
        check(spec.prioritize_verb.is_empty() || spec.weight > 0, "weight: must be positive")?;
        check(
            spec.managed_resources.iter().all(|one| one.name.contains('/')),
            "managedResources: must be extended resources",
        )?;
    }
    let binders = all.iter().filter(|spec| !spec.bind_verb.is_empty()).count();
    require(binders <= 1, "extenders: only one extender can implement bind")
}

impl ExtenderSpec {
    /// The resources that NodeResourcesFit must not check.
    pub(crate) fn ignored_resources(&self) -> impl Iterator<Item = String> {
        self.managed_resources
            .iter()
            .filter(|one| one.ignored_by_scheduler)
            .map(|one| one.name.clone())
    }
}

impl Extender {
    /// Loads certificates; does not connect yet.
    pub(crate) async fn new(spec: ExtenderSpec) -> Result<Self, AnyError> {
        let tls = &spec.tls_config;
        // As in kube-scheduler, `enableHTTPS` without a CA does not verify the server.
        let insecure =
            tls.insecure || (spec.enable_https && tls.ca_file.is_none() && tls.ca_data.is_none());
        let kubeconfig = serde_json::from_value(json!({
            "current-context": "e",
            "contexts": [{"name": "e", "context": {"cluster": "e", "user": "e"}}],
            "clusters": [{"name": "e", "cluster": {
                "server": spec.url_prefix, "tls-server-name": tls.server_name,
                "insecure-skip-tls-verify": insecure,
                "certificate-authority": tls.ca_file, "certificate-authority-data": tls.ca_data}}],
            "users": [{"name": "e", "user": {
                "client-certificate": tls.cert_file, "client-certificate-data": tls.cert_data,
                "client-key": tls.key_file, "client-key-data": tls.key_data}}],
        }))?;
        let config = kijabi_client::direct_config(kubeconfig).await?;
        let timeout = duration::parse_nanos(spec.http_timeout.as_deref().unwrap_or("0s"));
        let timeout = timeout.map_err(|error| format!("httpTimeout: {error}"))?;
        let timeout = if timeout > 0 {
            Duration::from_nanos(timeout.unsigned_abs())
        } else {
            limits::EXTENDER_TIMEOUT
        };
        Ok(Self { spec, client: config.try_into()?, timeout })
    }

    /// Whether the pod requests a resource that the extender manages, or it manages none.
    pub(crate) fn is_interested(&self, pod: &PodInfo) -> bool {
        let managed = &self.spec.managed_resources;
        managed.is_empty()
            || pod
                .requests
                .scalars
                .iter()
                .any(|(name, _)| managed.iter().any(|one| *one.name == **name))
    }

    /// Posts `arguments`. The response's `Error` field is an error, too.
    pub(super) async fn call(&self, verb: &str, arguments: Value) -> Result<Value, String> {
        let answer = tokio::time::timeout(self.timeout, self.post(verb, arguments)).await;
        let result = answer.unwrap_or_else(|late| Err(late.into())).map_err(|error| {
            // The innermost error says what is wrong, such as the certificate.
            let mut cause: &dyn std::error::Error = &*error;
            while let Some(source) = cause.source() {
                cause = source;
            }
            format!("failed {verb} with extender at URL {}: {cause}", self.spec.url_prefix)
        })?;
        match super::field(&result, "Error").as_str() {
            None | Some("") => Ok(result),
            Some(error) => Err(error.chars().take(limits::EXTENDER_REASON_MAX).collect()),
        }
    }

    async fn post(&self, verb: &str, arguments: Value) -> Result<Value, AnyError> {
        let request = http::Request::post(format!("/{verb}"))
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(serde_json::to_vec(&arguments)?.into())?;
        let response = self.client.send(request).await?;
        if response.status() != http::StatusCode::OK {
            return Err(format!("code {}", response.status().as_u16()).into());
        }
        let body =
            Limited::new(response.into_body(), limits::EXTENDER_RESPONSE_MAX).collect().await?;
        Ok(serde_json::from_slice(&body.to_bytes())?)
    }
}
