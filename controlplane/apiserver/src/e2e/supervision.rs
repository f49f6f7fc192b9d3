//! A stored object that makes one of the server's tasks panic.

use std::sync::Arc;

use serde_json::{Value, json};

use super::Cluster;
use crate::backend::cache::View;
use crate::backend::registry::Registry;

/// Panics whenever it sees the object `poison`.
#[derive(Debug)]
struct Faulty;

impl View for Faulty {
    fn replace(&self, objects: &[(&str, Value)]) {
        for (place, object) in objects {
            self.change(place, Some(object));
        }
    }

    fn change(&self, place: &str, object: Option<&Value>) {
        assert!(object.is_none() || !place.ends_with("poison"), "as the test wants");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_that_panics_makes_the_server_unhealthy_until_its_cause_is_deleted() {
    const TEMPLATES: &str = "/api/v1/namespaces/default/podtemplates";
    let cluster = Cluster::start(|_| {}).await;
    let admin = cluster.admin();
    let kind = Registry::kind("", "v1", "podtemplates").unwrap();
    cluster.server.registry.cache(kind).unwrap().keep(Arc::new(Faulty));
    let template = |name: &str| {
        let spec = json!({"containers": [{"name": "c", "image": "i"}]});
        json!({"metadata": {"name": name}, "template": {"spec": spec}})
    };

    assert_eq!(admin.post(TEMPLATES, template("poison")).await.0, 201);
    for path in ["/livez", "/readyz"] {
        let text = admin.get_until(path, |(code, _)| *code == 500).await;
        assert!(text.as_str().unwrap().contains("[-]tasks failed"), "{text}");
    }
    let metrics = admin.get("/metrics").await.1;
    let metrics = metrics.as_str().unwrap();
    assert!(metrics.contains(r#"kijabi_role_up{role="kube-apiserver"} 0"#));
    assert!(metrics.contains(r#"kijabi_task_panics_total{task="watch-cache"}"#));

    // All else is served meanwhile, so the cause can be removed.
    assert_eq!(admin.get("/api/v1/namespaces").await.0, 200);
    assert_eq!(admin.send("DELETE", &format!("{TEMPLATES}/poison"), None).await.0, 200);
    assert_eq!(admin.post(TEMPLATES, template("sound")).await.0, 201);
    admin.get_until("/readyz", |(code, _)| *code == 200).await;
    let cached = admin.get(&format!("{TEMPLATES}?resourceVersion=0")).await.1;
    let names: Vec<_> =
        cached["items"].as_array().unwrap().iter().map(|it| &it["metadata"]["name"]).collect();
    assert_eq!(names, [&json!("sound")]);
    cluster.server.shutdown().await;
}
