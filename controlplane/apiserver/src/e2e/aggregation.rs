//! An extension of the API behind an APIService.

use rustls::pki_types::ServerName;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::hook_server::{HookServer, Reply};
use super::{Client, Cluster};

const SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const THINGS: &str = "/apis/ext.example.com/v1/things";

fn answer(path: &str) -> Reply {
    match path {
        "/apis/ext.example.com/v1" => {
            let verbs = json!(["get", "list"]);
            let things = json!({"name": "things", "singularName": "thing", "namespaced": false,
                "kind": "Thing", "verbs": verbs});
            Reply::Json(json!({"kind": "APIResourceList", "apiVersion": "v1",
                "groupVersion": "ext.example.com/v1", "resources": [things]}))
        }
        THINGS => Reply::Json(json!({"kind": "ThingList", "items": []})),
        "/apis/ext.example.com/v1/things/x/echo" => Reply::Echo,
        "/openapi/v3" => {
            let url = "/openapi/v3/apis/ext.example.com/v1?hash=1";
            let paths = json!({"apis/ext.example.com/v1": {"serverRelativeURL": url}});
            Reply::Json(json!({ "paths": paths }))
        }
        "/openapi/v3/apis/ext.example.com/v1" => Reply::Json(json!({"openapi": "3.0.0"})),
        _ => Reply::Text(404, "not here"),
    }
}

fn condition(service: &Value) -> String {
    let one = &service["status"]["conditions"][0];
    format!("{} {}", one["status"].as_str().unwrap_or(""), one["reason"].as_str().unwrap_or(""))
}

/// Upgrades the connection, sends `ping` and returns the reply.
async fn say_in_another_protocol(client: &Client, path: &str) -> String {
    let stream = TcpStream::connect(client.address).await.unwrap();
    let name = ServerName::IpAddress(client.address.ip().into());
    let mut stream = client.tls.connect(name, stream).await.unwrap();
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    assert!(head.starts_with(b"HTTP/1.1 101 "), "{}", String::from_utf8_lossy(&head));
    stream.write_all(b"ping").await.unwrap();
    let mut said = [0; 4];
    stream.read_exact(&mut said).await.unwrap();
    String::from_utf8_lossy(&said).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn another_server_answers_for_its_group() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = cluster.admin();
    // The server's own groups are there, and available.
    let own = admin.get_until(&format!("{SERVICES}/v1.apps"), |(code, _)| *code == 200).await;
    assert_eq!(condition(&own), "True Local");
    let map = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let map = admin.get_until(map, |(code, _)| *code == 200).await;
    let bundle = map["data"]["requestheader-client-ca-file"].as_str().unwrap();
    assert_eq!(bundle.trim(), cluster.server.pki().front_proxy().ca_pem.trim());

    let server = HookServer::start(cluster.server.pki(), |path, _| answer(path)).await;
    let port = server.address.port();
    let service = json!({"metadata": {"name": "ext"}, "spec": {"type": "ExternalName",
        "externalName": "localhost", "ports": [{"port": port}]}});
    let (code, made) = admin.post("/api/v1/namespaces/default/services", service).await;
    assert_eq!(code, 201, "{made}");
    let spec = json!({"group": "ext.example.com", "version": "v1", "groupPriorityMinimum": 100,
        "versionPriority": 100, "caBundle": server.config("")["caBundle"],
        "service": {"namespace": "default", "name": "ext", "port": port}});
    let service = json!({"metadata": {"name": "v1.ext.example.com"}, "spec": spec});
    let (code, made) = admin.post(SERVICES, service).await;
    assert_eq!(code, 201, "{made}");
    let path = format!("{SERVICES}/v1.ext.example.com");
    admin.get_until(&path, |(_, one)| condition(one) == "True Passed").await;

    let things = admin.get_until(THINGS, |(code, _)| *code == 200).await;
    assert_eq!(things["kind"], "ThingList");
    let asked = server.asked(|one| one["path"] == THINGS);
    assert_eq!((&asked["user"], &asked["isKnown"]), (&json!("kubernetes-admin"), &json!(true)));
    assert_eq!(cluster.client("alice", None).get(THINGS).await.0, 403);
    let groups = admin.get("/apis").await.1;
    let names: Vec<_> =
        groups["groups"].as_array().unwrap().iter().map(|one| one["name"].clone()).collect();
    assert!(names.contains(&json!("ext.example.com")), "{names:?}");
    assert_eq!(admin.get("/apis/ext.example.com").await.1["preferredVersion"]["version"], "v1");

    let (_, index) = admin.get("/openapi/v3").await;
    let url = &index["paths"]["apis/ext.example.com/v1"]["serverRelativeURL"];
    assert_eq!(admin.get(url.as_str().unwrap()).await.1["openapi"], "3.0.0");
    assert_eq!(say_in_another_protocol(&admin, &format!("{THINGS}/x/echo")).await, "ping");

    // Without its Service it is known, but cannot be asked.
    admin.send("DELETE", "/api/v1/namespaces/default/services/ext", None).await;
    let (_, mut changed) = admin.get(&path).await;
    changed["metadata"]["labels"] = json!({"look": "again"});
    admin.send("PUT", &path, Some(&changed)).await;
    admin.get_until(&path, |(_, one)| condition(one) == "False ServiceNotFound").await;
    let gone = admin.get_until(THINGS, |(code, _)| *code == 503).await;
    assert_eq!(gone, json!("service unavailable\n"));
}
