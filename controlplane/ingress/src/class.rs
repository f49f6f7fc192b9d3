//! The IngressClass `kijabi`, whose annotations are the administrator's settings.
//!
//! All classes of this controller share its ports and hosts, so the settings apply to all of them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kijabi_client::message_of;
use kijabi_model::well_known::INGRESS_CLASS;
use kijabi_model::well_known::ingress::{
    FORCE_SSL_REDIRECT, FORWARDED_HEADERS_FROM, PROXY_PROTOCOL_FROM, SHARE_WITH, SSL_REDIRECT,
};
use kube::ResourceExt as _;
use kube::api::{Api, ListParams, PostParams};
use serde_json::json;

use crate::annotations::{NGINX, is_second, ranges};
use crate::template::Invalid;

/// The IngressClass that is created if missing, and has the settings of all the controller's classes.
pub const CLASS: &str = "kijabi";
/// The `spec.controller` of the IngressClasses served here.
pub(crate) const CONTROLLER: &str = "kijabi/ingress";
/// The annotation by which hosts with a certificate send `Strict-Transport-Security`.
pub const HSTS: &str = "kijabi.io/hsts";
pub(crate) const PASSTHROUGH: &str = "kijabi.io/ssl-passthrough";

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ClassSettings {
    pub(crate) sends_hsts: bool,
    pub(crate) allows_passthrough: bool,
    /// The peers whose `X-Forwarded-*` headers are believed.
    pub(crate) forwarded_headers_from: Vec<IpNet>,
    /// The peers that must begin each connection with a PROXY protocol header.
    pub(crate) proxy_protocol_from: Vec<IpNet>,
    /// One of those lists is invalid, so a proxy may be mistaken for the client.
    pub(crate) has_invalid_proxies: bool,
    /// The namespaces that may use every host.
    pub(crate) shared_with: Option<String>,
    ssl_redirect: bool,
    force_ssl_redirect: bool,
    /// The annotations that have no effect, and why.
    pub(crate) ignored: Vec<String>,
}

impl ClassSettings {
    /// `classes` are those of this controller.
    pub(crate) fn read(classes: &[Arc<IngressClass>]) -> Self {
        let (mut settings, mut misplaced) = (Self::default(), Self::default());
        for class in classes {
            let name = class.name_any();
            for (key, value) in class.annotations() {
                let why = if name == CLASS {
                    settings.take(key, value).err().map(|error| error.to_string())
                } else {
                    let is_setting = misplaced.take(key, value) != Ok(false);
                    is_setting.then(|| format!("it belongs on the IngressClass {CLASS}"))
                };
                settings.ignored.extend(why.map(|why| format!("{key} of {name} ({why})")));
            }
        }
        settings
    }

    /// Returns whether the annotation is a setting.
    fn take(&mut self, key: &str, value: &str) -> Result<bool, Invalid> {
        let switch = || is_second(value, ["false", "true"]);
        let mut proxies = || match value.trim() {
            "" => Ok(Vec::new()),
            list => ranges(list).inspect_err(|_| self.has_invalid_proxies = true),
        };
        match key {
            FORWARDED_HEADERS_FROM => self.forwarded_headers_from = proxies()?,
            PROXY_PROTOCOL_FROM => self.proxy_protocol_from = proxies()?,
            HSTS => self.sends_hsts = switch()?,
            PASSTHROUGH => self.allows_passthrough = switch()?,
            SSL_REDIRECT => self.ssl_redirect = switch()?,
            FORCE_SSL_REDIRECT => self.force_ssl_redirect = switch()?,
            SHARE_WITH => self.shared_with = Some(value.to_owned()),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// An Ingress's annotations, with the class's defaults for those that it lacks.
    pub(crate) fn with_defaults<'a>(
        &self,
        annotations: &'a BTreeMap<String, String>,
    ) -> Cow<'a, BTreeMap<String, String>> {
        let defaults =
            [("ssl-redirect", self.ssl_redirect), ("force-ssl-redirect", self.force_ssl_redirect)];
        let mut all = Cow::Borrowed(annotations);
        for (name, _) in defaults.into_iter().filter(|(_, is_on)| *is_on) {
            all.to_mut().entry(format!("{NGINX}{name}")).or_insert_with(|| "true".to_owned());
        }
        all
    }
}

/// Creates the IngressClass, as the default unless there already is one.
pub(crate) async fn ensure(client: &kube::Client, retry: Duration) {
    let api: Api<IngressClass> = Api::all(client.clone());
    let annotation = "ingressclass.kubernetes.io/is-default-class";
    let is_default = |class: &IngressClass| {
        let notes = class.metadata.annotations.as_ref();
        notes.and_then(|notes| notes.get(annotation)).is_some_and(|it| it == "true")
    };
    loop {
        let made = async {
            // The newest default class wins, and this one must not displace another.
            let is_first = !api.list(&ListParams::default()).await?.items.iter().any(is_default);
            // No upgrade adds these to an existing class: browsers remember HSTS for a year, and the
            // redirect loops behind an unlisted proxy that terminates TLS.
            let notes =
                json!({annotation: is_first.to_string(), HSTS: "true", SSL_REDIRECT: "true"});
            let class = json!({"metadata": {"name": CLASS, "annotations": notes},
                "spec": {"controller": CONTROLLER}});
            let class = kijabi_client::json::decode(&class).expect("it is an IngressClass");
            api.create(&PostParams::default(), &class).await
        };
        match made.await {
            Ok(_) => return,
            Err(kube::Error::Api(status)) if status.code == 409 => return,
            Err(error) => {
                let error = message_of(&error);
                tracing::debug!(error, "the IngressClass is not there yet");
                tokio::time::sleep(retry).await;
            }
        }
    }
}

pub(crate) fn class_of(ingress: &Ingress) -> Option<&str> {
    let class = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_deref());
    let old = ingress.metadata.annotations.as_ref().and_then(|all| all.get(INGRESS_CLASS));
    class.or(old.map(String::as_str))
}
