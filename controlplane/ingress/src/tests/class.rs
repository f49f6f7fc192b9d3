//! The settings of the IngressClass, and which namespace has a host.

use std::convert::Infallible;
use std::sync::Arc;

use http::{Request, Response};
use http_body_util::BodyExt as _;
use k8s_openapi::api::networking::v1::IngressClass;
use kijabi_client::{Cache, Key};
use kijabi_model::well_known::ingress::{HOST_CLAIMS, SHARE_WITH, SSL_REDIRECT};
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{class_with, compiled};
use crate::claims::Claims;
use crate::class::ClassSettings;
use crate::limits::CLAIMS_RECORD_BYTES_MAX;
use crate::metrics::Meter;
use crate::path::Path;
use crate::routes::Routes;
use crate::site::Compiled;

/// A machine's controller, without its ports.
#[derive(Default)]
struct Controller {
    claims: Claims,
    routes: Routes,
}

impl Controller {
    /// One pass over Ingresses, oldest first. Each is `NAMESPACE HOST…`, and has the path `/NAMESPACE`.
    async fn see(&mut self, ingresses: &[&str], class: &mut Arc<IngressClass>) {
        let all: Vec<_> = ingresses.iter().map(|it| ingress(it)).collect();
        self.claims = self.claims.next(&all, Some(class));
        let settings = ClassSettings::read(std::slice::from_ref(class));
        self.routes = Routes::new(&all, &self.claims, Arc::new(settings));

        let stored = Arc::new(Mutex::new(json!(**class)));
        let client = kube::Client::new(api_server(stored.clone()), "default");
        assert!(self.claims.record(&client, class).await);
        *class = serde_json::from_value(stored.lock().clone()).unwrap();
    }

    /// Those of the namespaces `app` and `sso` whose path is served.
    fn serves(&self, host: &str) -> Vec<&'static str> {
        let is_served = |name: &&str| {
            self.routes.find(host, &Path::parse(&format!("/{name}")).unwrap()).is_some()
        };
        ["app", "sso"].into_iter().filter(is_served).collect()
    }
}

/// Applies merge patches to the annotations of `class`.
fn api_server(
    class: Arc<Mutex<Value>>,
) -> impl tower::Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
{
    tower::service_fn(move |request: Request<Body>| {
        let class = class.clone();
        async move {
            assert!(request.method() == "PATCH" && request.uri().path().ends_with("/kijabi"));
            let patch = request.into_body().collect().await.unwrap().to_bytes();
            let (patch, mut class) =
                (serde_json::from_slice::<Value>(&patch).unwrap(), class.lock());
            let annotations = class["metadata"]["annotations"].as_object_mut().unwrap();
            annotations.extend(patch["metadata"]["annotations"].as_object().unwrap().clone());
            annotations.retain(|_, it| !it.is_null());
            Ok(Response::new(Body::from(class.to_string().into_bytes())))
        }
    })
}

fn ingress(line: &str) -> Arc<Compiled> {
    let mut words = line.split(' ');
    let namespace = words.next().unwrap();
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths =
        json!([{"pathType": "Prefix", "path": format!("/{namespace}"), "backend": backend}]);
    let rules: Vec<_> = words.map(|host| json!({"host": host, "http": {"paths": paths}})).collect();
    let metadata = json!({"namespace": namespace, "name": "site"});
    compiled(json!({"metadata": metadata, "spec": {"rules": rules}}), &Cache::new(&[]))
}

fn record(class: &IngressClass) -> Option<&String> {
    class.metadata.annotations.as_ref().unwrap().get(HOST_CLAIMS)
}

#[tokio::test]
async fn a_host_stays_with_the_namespace_that_serves_it() {
    for (served, added) in [
        ("a.example", "a.example"),
        ("a.example", "*.example"),
        ("*.example", "a.example"),
        ("*.example", "*.example"),
    ] {
        let (app, edited) = (format!("app {served}"), format!("sso mail.test {added}"));
        let (mut class, mut first) = (class_with(json!({})), Controller::default());
        first.see(&["sso mail.test", &app], &mut class).await;
        assert_eq!(record(&class), None);
        let mut before_the_record = class.clone();
        first.see(&[&edited, &app], &mut class).await;
        assert_eq!(first.serves("a.example"), ["app"], "{served} {added}");

        let mut restarted = Controller::default();
        restarted.see(&[&edited, &app], &mut class).await;
        assert_eq!(restarted.serves("a.example"), ["app"], "{served} {added}");

        // This one can only guess. It does not record its guess, and gives it up for the record.
        let mut early = Controller::default();
        early.see(&[&edited, &app], &mut before_the_record).await;
        assert_eq!((early.serves("a.example"), record(&before_the_record)), (vec!["sso"], None));
        early.see(&[&edited, &app], &mut class).await;
        assert_eq!(early.serves("a.example"), ["app"], "{served} {added}");

        first.see(&[&edited], &mut class).await;
        assert_eq!((first.serves("a.example"), record(&class)), (vec!["sso"], None));
    }
}

#[tokio::test]
async fn an_owner_may_change_between_a_host_and_its_wildcard() {
    for [before, after] in [["*.example", "a.example"], ["a.example", "*.example"]] {
        let (mut class, mut first) = (class_with(json!({})), Controller::default());
        first.see(&["sso", &format!("app {before}")], &mut class).await;
        for hosts in [before, &format!("{before} {after}"), after] {
            let all = ["sso a.example", &format!("app {hosts}")];
            for controller in [&mut first, &mut Controller::default()] {
                controller.see(&all, &mut class).await;
                assert_eq!(controller.serves("a.example"), ["app"], "from {before} to {hosts}");
            }
        }
    }
}

#[tokio::test]
async fn a_damaged_record_is_rewritten_and_a_full_one_keeps_its_hosts() {
    let (mut class, mut first) = (class_with(json!({})), Controller::default());
    first.see(&["sso", "app z.example"], &mut class).await;
    class = class_with(json!({HOST_CLAIMS: "[{"}));
    first.see(&["sso z.example", "app z.example"], &mut class).await;
    assert_eq!(record(&class).unwrap(), r#"{"z.example":[{"rule":"app"},{"rule":"sso"}]}"#);

    let hosts: Vec<_> = (0..1_000).map(|it| format!("{it}.{}", "a".repeat(200))).collect();
    let [old, new] = ["old", "new"].map(|it| format!("{it} {}", hosts.join(" ")));
    first.see(&["old", "sso z.example", "app z.example", &new], &mut class).await;
    first.see(&[&old, "sso z.example", "app z.example", &new], &mut class).await;
    let text = record(&class).unwrap();
    assert!((CLAIMS_RECORD_BYTES_MAX / 2..=CLAIMS_RECORD_BYTES_MAX).contains(&text.len()));
    assert!(text.contains("z.example"));
}

#[tokio::test]
async fn the_class_shares_all_hosts() {
    for (list, served) in
        [("other", &["app"][..]), ("other, sso", &["app", "sso"]), ("*", &["app", "sso"])]
    {
        let (mut class, mut controller) =
            (class_with(json!({SHARE_WITH: list})), Controller::default());
        controller.see(&["app a.example *.test", "sso a.example a.test"], &mut class).await;
        assert_eq!(controller.serves("a.example"), served, "{list}");
        assert_eq!(controller.serves("a.test"), served, "{list}");
    }
}

#[test]
fn the_default_redirect_is_for_ingresses_with_tls_that_do_not_decline_it() {
    let declined = json!({"nginx.ingress.kubernetes.io/ssl-redirect": "false"});
    for (value, annotations, tls, redirects, reasons) in [
        ("true", json!({}), json!([{}]), true, &[][..]),
        ("true", json!({}), json!([]), false, &[]),
        ("true", declined, json!([{}]), false, &[]),
        ("false", json!({}), json!([{}]), false, &[]),
        ("yes", json!({}), json!([{}]), false, &["BadClass"]),
    ] {
        let class = Arc::new(ClassSettings::read(&[class_with(json!({SSL_REDIRECT: value}))]));
        let ingress = json!({"metadata": {"annotations": annotations}, "spec": {"tls": tls}});
        let (ingress, meter) =
            (serde_json::from_value(ingress).unwrap(), Meter::new(Key::default()));
        let compiled = Compiled::new(ingress, &Cache::new(&[]), meter, class);
        assert_eq!(
            compiled.site.settings.force_ssl_redirect, redirects,
            "{value} {annotations} {tls}"
        );
        assert_eq!(compiled.problems.iter().map(|it| it.reason).collect::<Vec<_>>(), reasons);
    }
}

#[test]
fn a_setting_on_another_class_is_reported() {
    let mut other = class_with(json!({SHARE_WITH: "*", "unrelated": "x"}));
    Arc::make_mut(&mut other).metadata.name = Some("nginx".to_owned());
    let settings = ClassSettings::read(&[other]);
    assert_eq!(settings.shared_with, None);
    assert_eq!(
        settings.ignored,
        ["kijabi.io/share-with of nginx (it belongs on the IngressClass kijabi)"]
    );
}
