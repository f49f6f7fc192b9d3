//! Namespace and cluster policies apply to the next pod that is created.

use serde_json::{Value, json};

use super::{Client, Cluster, config};
use crate::ApiServer;

const NAMESPACE: &str = "/api/v1/namespaces/default";
const CLASSES: &str = "/apis/scheduling.k8s.io/v1/priorityclasses";

async fn with_account(cluster: &Cluster) -> Client {
    let admin = cluster.admin();
    let account = json!({"metadata": {"name": "default"}});
    assert_eq!(admin.post(&format!("{NAMESPACE}/serviceaccounts"), account).await.0, 201);
    admin
}

fn pod(name: &str, fields: Value) -> Value {
    let mut spec = json!({"containers": [{"name": "c", "image": "i"}]});
    spec.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    json!({"metadata": {"name": name}, "spec": spec})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_range_holds_for_the_next_pod_and_not_after_it_is_gone() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = with_account(&cluster).await;
    let (ranges, pods) = (format!("{NAMESPACE}/limitranges"), format!("{NAMESPACE}/pods"));
    assert_eq!(admin.post(&pods, pod("before", json!({}))).await.0, 201);
    let limits =
        json!([{"type": "Container", "max": {"memory": "1Gi"}, "default": {"cpu": "500m"}}]);
    let range = json!({"metadata": {"name": "r"}, "spec": {"limits": limits}});
    assert_eq!(admin.post(&ranges, range).await.0, 201);

    let (code, made) = admin.post(&pods, pod("small", json!({}))).await;
    let asked = &made["spec"]["containers"][0]["resources"];
    let all = json!({"cpu": "500m", "memory": "1Gi"});
    assert_eq!((code, asked), (201, &json!({"limits": all, "requests": all})));
    assert_eq!(made["status"]["qosClass"], "Guaranteed");
    let large = json!({"containers": [{"name": "c", "image": "i",
        "resources": {"limits": {"memory": "2Gi"}}}]});
    let (code, refused) = admin.post(&pods, pod("large", large.clone())).await;
    let text =
        "pods \"large\" is forbidden: maximum memory usage per Container is 1Gi, but limit is 2Gi";
    assert_eq!((code, refused["message"].as_str().unwrap()), (403, text));

    assert_eq!(admin.send("DELETE", &format!("{ranges}/r"), None).await.0, 200);
    assert_eq!(admin.post(&pods, pod("large", large)).await.0, 201);
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_have_the_priority_of_their_class_or_of_the_default() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = with_account(&cluster).await;
    let pods = format!("{NAMESPACE}/pods");
    let own = |name: &str| format!("{CLASSES}/{name}");
    let (_, system) = admin.get(&own("system-node-critical")).await;
    assert_eq!(system["value"], 2_000_001_000);
    let (code, refused) = admin.send("DELETE", &own("system-node-critical"), None).await;
    assert_eq!((code, refused["reason"].as_str().unwrap()), (403, "Forbidden"));

    let class = |name: &str, value: i64, fields: Value| {
        let mut class = json!({"metadata": {"name": name}, "value": value});
        class.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        class
    };
    let (code, _) = admin.post(CLASSES, class("usual", 7, json!({"globalDefault": true}))).await;
    assert_eq!(code, 201);
    let polite = class("polite", 1_000, json!({"preemptionPolicy": "Never"}));
    assert_eq!(admin.post(CLASSES, polite).await.0, 201);
    let (code, refused) = admin.post(CLASSES, class("b", 1, json!({"globalDefault": true}))).await;
    assert_eq!(
        (code, refused["message"].as_str().unwrap()),
        (
            403,
            "priorityclasses.scheduling.k8s.io \"b\" is forbidden: PriorityClass usual is already \
             marked as default. Only one default can exist"
        )
    );
    for (name, fields, class, value, policy) in [
        ("a", json!({}), "usual", 7, "PreemptLowerPriority"),
        ("b", json!({"priorityClassName": "polite"}), "polite", 1_000, "Never"),
    ] {
        let (code, made) = admin.post(&pods, pod(name, fields)).await;
        let spec = &made["spec"];
        let got = (&spec["priorityClassName"], &spec["priority"], &spec["preemptionPolicy"]);
        assert_eq!((code, got), (201, (&json!(class), &json!(value), &json!(policy))));
    }
    let named = json!({"metadata": {"generateName": "web-"},
        "spec": pod("", json!({"priorityClassName": "ghost"}))["spec"]});
    let (code, refused) = admin.post(&pods, named).await;
    let text = "pods \"web-\" is forbidden: no PriorityClass with name ghost was found";
    assert_eq!((code, refused["message"].as_str().unwrap()), (403, text));
    assert_eq!(admin.send("DELETE", &own("usual"), None).await.0, 200);
    assert_eq!(admin.post(&pods, pod("c", json!({}))).await.1["spec"]["priority"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_is_enforced_for_concurrent_creates_on_two_servers() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = with_account(&cluster).await;
    let second = ApiServer::start(config(&cluster.etcd, &cluster.folder)).await.unwrap();
    Cluster::wait_ready(&second).await;
    let quotas = format!("{NAMESPACE}/resourcequotas");
    let hard = json!({"pods": "5", "requests.cpu": "1"});
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": hard}});
    let (code, mut quota) = admin.post(&quotas, quota).await;
    assert_eq!(code, 201, "{quota}");
    // What the controller does for a new quota.
    quota["status"] = json!({"hard": hard, "used": {"pods": "0", "requests.cpu": "0"}});
    let status = format!("{quotas}/q/status");
    assert_eq!(admin.send("PUT", &status, Some(&quota)).await.0, 200);

    let pair = second.pki().client("kubernetes-admin", Some("system:masters")).unwrap();
    let others = Client::new(&second, Some(&pair));
    let pods = format!("{NAMESPACE}/pods");
    others
        .get_until(&format!("{quotas}/q?resourceVersion=0"), |(_, quota)| {
            quota["status"]["hard"].is_object()
        })
        .await;
    let asking = |name: &str, cpu: &str| {
        let resources = json!({"requests": {"cpu": cpu}});
        let container = json!({"name": "c", "image": "i", "resources": resources});
        pod(name, json!({"containers": [container]}))
    };
    let creates = (0..20).map(|number| {
        let client = if number % 2 == 0 { &admin } else { &others };
        let (pods, pod) = (pods.clone(), asking(&format!("p{number}"), "100m"));
        async move { client.post(&pods, pod).await }
    });
    let answers = futures::future::join_all(creates).await;
    let made = answers.iter().filter(|(code, _)| *code == 201).count();
    let refused = answers.iter().filter(|(code, _)| *code == 403).count();
    assert_eq!((made, refused), (5, 15), "{answers:?}");
    let (_, quota) = admin.get(&format!("{quotas}/q")).await;
    assert_eq!(quota["status"]["used"], json!({"pods": "5", "requests.cpu": "500m"}));

    refuses(
        &others,
        &pods,
        pod("silent", json!({})),
        "failed quota: q: must specify requests.cpu for: c",
    )
    .await;
    let text = "exceeded quota: q, requested: pods=1,requests.cpu=600m, used: pods=5,requests.cpu=500m, \
                limited: pods=5,requests.cpu=1";
    refuses(&admin, &pods, asking("large", "600m"), text).await;
    second.shutdown().await;
}

async fn refuses(client: &Client, pods: &str, pod: Value, why: &str) {
    let name = pod["metadata"]["name"].as_str().unwrap();
    let text = format!("pods \"{name}\" is forbidden: {why}");
    let (code, refused) = client.post(pods, pod.clone()).await;
    assert_eq!((code, refused["message"].as_str().unwrap()), (403, text.as_str()));
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_security_enforces_the_namespaces_level() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = with_account(&cluster).await;
    let pods = format!("{NAMESPACE}/pods");
    assert_eq!(admin.post(&pods, pod("before", json!({"hostNetwork": true}))).await.0, 201);
    let label = |level: &str| {
        let labels = json!({"pod-security.kubernetes.io/enforce": level});
        json!({"metadata": {"name": "default", "labels": labels}})
    };
    let response = admin.open("PUT", NAMESPACE, Some(&label("baseline"))).await;
    let warnings = response.headers().get_all("warning").iter();
    let warnings: Vec<&str> = warnings.map(|one| one.to_str().unwrap()).collect();
    assert_eq!(
        warnings,
        [
            r#"299 - "existing pods in namespace \"default\" violate the new PodSecurity enforce level \"baseline:latest\"""#,
            r#"299 - "before: host namespaces""#,
        ]
    );
    let why = r#"violates PodSecurity "baseline:latest": host namespaces (hostPID=true)"#;
    refuses(&admin, &pods, pod("out", json!({"hostPID": true})), why).await;
    assert_eq!(admin.post(&pods, pod("in", json!({}))).await.0, 201);
    let (code, refused) = admin.send("PUT", NAMESPACE, Some(&label("tight"))).await;
    assert_eq!((code, refused["reason"].as_str().unwrap()), (422, "Invalid"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_runtime_class_brings_its_overhead_and_its_nodes() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = with_account(&cluster).await;
    let classes = "/apis/node.k8s.io/v1/runtimeclasses";
    let class = json!({"metadata": {"name": "sandbox"}, "handler": "kata",
        "overhead": {"podFixed": {"memory": "64Mi"}}, "scheduling": {"nodeSelector": {"vm": "yes"}}});
    assert_eq!(admin.post(classes, class).await.0, 201);
    let pods = format!("{NAMESPACE}/pods");
    let (code, made) = admin.post(&pods, pod("a", json!({"runtimeClassName": "sandbox"}))).await;
    let spec = &made["spec"];
    let got = (&spec["overhead"], &spec["nodeSelector"]);
    assert_eq!((code, got), (201, (&json!({"memory": "64Mi"}), &json!({"vm": "yes"}))));
    let ghost = pod("b", json!({"runtimeClassName": "ghost"}));
    refuses(&admin, &pods, ghost, r#"pod rejected: RuntimeClass "ghost" not found"#).await;
    let why = "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead";
    refuses(&admin, &pods, pod("c", json!({"overhead": {"cpu": "1"}})), why).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_has_the_zone_of_its_node() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = with_account(&cluster).await;
    let labels = json!({"topology.kubernetes.io/zone": "z", "disk": "ssd"});
    let node = json!({"metadata": {"name": "w1", "labels": labels}});
    assert_eq!(admin.post("/api/v1/nodes", node).await.0, 201);
    let pods = format!("{NAMESPACE}/pods");
    assert_eq!(admin.post(&pods, pod("a", json!({}))).await.0, 201);
    let binding = json!({"metadata": {"name": "a"}, "target": {"kind": "Node", "name": "w1"}});
    assert_eq!(admin.post(&format!("{pods}/a/binding"), binding).await.0, 201);
    let zone = json!({"topology.kubernetes.io/zone": "z"});
    assert_eq!(admin.get(&format!("{pods}/a")).await.1["metadata"]["labels"], zone);
    let placed = admin.post(&pods, pod("b", json!({"nodeName": "w1"}))).await.1;
    assert_eq!(placed["metadata"]["labels"], zone);
}
