//! Calls to an extender, in bounded time and memory.

use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use kijabi_duration as duration;
use serde_json::{Value, json};

use crate::config::ExtenderSpec;
use crate::errors::ExtenderError;
use crate::limits;
use crate::pod::PodInfo;

type AnyError = Box<dyn std::error::Error + Send + Sync>;

pub(crate) struct Extender {
    pub(super) spec: ExtenderSpec,
    client: kube::Client,
    timeout: Duration,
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
    pub(super) async fn call(&self, verb: &str, arguments: Value) -> Result<Value, ExtenderError> {
        let answer = tokio::time::timeout(self.timeout, self.post(verb, arguments)).await;
        let result = answer.unwrap_or_else(|late| Err(late.into())).map_err(|error| {
            // The innermost error says what is wrong, such as the certificate.
            let mut cause: &dyn std::error::Error = &*error;
            while let Some(source) = cause.source() {
                cause = source;
            }
            let url = self.spec.url_prefix.clone();
            ExtenderError::Call { verb: verb.to_owned(), url, cause: cause.to_string() }
        })?;
        match super::field(&result, "Error").as_str() {
            None | Some("") => Ok(result),
            Some(error) => Err(ExtenderError::Reported(
                error.chars().take(limits::EXTENDER_REASON_MAX).collect(),
            )),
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
