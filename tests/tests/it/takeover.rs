//! Migration from kubeadm and k3s. The fixtures reproduce what those leave on a machine: keys,
//! manifests, a kubeconfig, and etcd data in kube-apiserver's encoding.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use kijabi_model::codec::protobuf;
use kijabi_model::schema::type_of_kind;
use kijabi_proto::etcdserverpb::PutRequest;
use kijabi_tests::etcd::{Kind, Member};
use kijabi_tests::lab::Lab;
use kijabi_tests::{kubectl, process};
use serde_json::{Value, json};

use super::machines::until;
use super::recovery::{as_machine, kijabi};

const MACHINE: &str = "m3-k8s";
const ADDRESS: &str = "192.168.1.12";

/// What the old cluster has left.
struct Old {
    kubernetes: PathBuf,
    /// etcd's data folder, with what is around it.
    etcd: tempfile::TempDir,
    token: String,
}

pub(crate) fn openssl(folder: &Path, commands: &[&str]) {
    for command in commands {
        let mut openssl = Command::new("openssl");
        process::succeed(openssl.args(command.split_whitespace()).current_dir(folder));
    }
}

fn make_pki(pki: &Path) {
    fs::create_dir_all(pki).unwrap();
    let put = |name: &str, text: &str| fs::write(pki.join(name), text).unwrap();
    put(
        "ca.ext",
        "basicConstraints=critical,CA:TRUE\nkeyUsage=critical,keyCertSign,digitalSignature\n",
    );
    put(
        "server.ext",
        &format!("subjectAltName=DNS:kubernetes.default.svc.cluster.local,IP:{ADDRESS}\n"),
    );
    put("client.ext", "extendedKeyUsage=clientAuth\n");
    openssl(
        pki,
        &[
            "genrsa -traditional -out ca.key 2048",
            "req -new -key ca.key -subj /CN=kubernetes -out ca.csr",
            "x509 -req -in ca.csr -signkey ca.key -days 3650 -extfile ca.ext -out ca.crt",
            "genrsa -traditional -out sa.key 2048",
            "rsa -in sa.key -pubout -out sa.pub",
            "genrsa -traditional -out leaf.key 2048",
            "req -new -key leaf.key -subj /CN=kube-apiserver -out leaf.csr",
            "x509 -req -in leaf.csr -CA ca.crt -CAkey ca.key -CAcreateserial -extfile server.ext -out apiserver.crt",
            "req -new -key leaf.key -subj /O=system:masters/CN=kubernetes-admin -out leaf.csr",
            "x509 -req -in leaf.csr -CA ca.crt -CAkey ca.key -CAcreateserial -extfile client.ext -out admin.crt",
        ],
    );
}

/// The administrator's kubeconfig.
fn admin_conf(pki: &Path) -> String {
    let data = |name: &str| STANDARD.encode(fs::read(pki.join(name)).unwrap());
    let cluster = json!({"server": format!("https://{ADDRESS}:6443"), "certificate-authority-data": data("ca.crt")});
    let user =
        json!({"client-certificate-data": data("admin.crt"), "client-key-data": data("leaf.key")});
    json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "old",
        "clusters": [{"name": "old", "cluster": cluster}],
        "contexts": [{"name": "old", "context": {"cluster": "old", "user": "admin"}}],
        "users": [{"name": "admin", "user": user}],
    })
    .to_string()
}

/// A token of the account `robot`, signed as kube-apiserver does it.
fn token(pki: &Path) -> String {
    let issuer = "https://kubernetes.default.svc.cluster.local";
    let claims = json!({
        "iss": issuer, "aud": [issuer], "exp": 4_000_000_000_u64, "iat": 1, "nbf": 1,
        "sub": "system:serviceaccount:default:robot",
        "kubernetes.io": {"namespace": "default", "serviceaccount": {"name": "robot", "uid": "u-robot"}},
    });
    let part = |value: Value| URL_SAFE_NO_PAD.encode(value.to_string());
    let message = format!("{}.{}", part(json!({"alg": "RS256"})), part(claims));
    fs::write(pki.join("message"), &message).unwrap();
    openssl(pki, &["dgst -sha256 -sign sa.key -out signature message"]);
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(fs::read(pki.join("signature")).unwrap()))
}

fn object(kind: &str, namespace: &str, name: &str) -> Value {
    let metadata = json!({"name": name, "namespace": namespace, "uid": format!("u-{name}"),
                          "creationTimestamp": "2024-01-01T00:00:00Z"});
    json!({"apiVersion": "v1", "kind": kind, "metadata": metadata})
}

/// An object as kube-apiserver stores it.
fn stored(object: &Value) -> Vec<u8> {
    protobuf::encode(object, type_of_kind("", "v1", object["kind"].as_str().unwrap()).unwrap())
}

fn objects() -> Vec<(&'static str, Vec<u8>)> {
    let mut namespace = object("Namespace", "", "default");
    namespace["status"] = json!({"phase": "Active"});
    let mut map = object("ConfigMap", "default", "kept");
    map["data"] = json!({"from": "kubeadm"});
    let mut own = object("Pod", "kube-system", "kube-apiserver-m3-k8s");
    own["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "0123"});
    own["spec"] = json!({"nodeName": MACHINE, "hostNetwork": true,
                         "containers": [{"name": "kube-apiserver", "image": "registry.k8s.io/kube-apiserver:v1.30.0"}]});
    vec![
        ("namespaces/default", stored(&namespace)),
        ("configmaps/default/kept", stored(&map)),
        ("serviceaccounts/default/robot", stored(&object("ServiceAccount", "default", "robot"))),
        ("pods/kube-system/kube-apiserver-m3-k8s", stored(&own)),
        ("unheardof/default/x", b"k8s\0".to_vec()),
    ]
}

/// An etcd with these objects that was killed.
fn make_etcd(objects: Vec<(&str, Vec<u8>)>) -> tempfile::TempDir {
    let member = Member::start(Kind::Debians);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let mut kv = member.client().await.kv();
        for (key, value) in objects {
            let request = PutRequest {
                key: format!("/registry/{key}").into_bytes().into(),
                value: value.into(),
                ..PutRequest::default()
            };
            kv.put(request).await.unwrap();
        }
    });
    member.kill()
}

fn old_cluster(folder: &Path) -> Old {
    let kubernetes = folder.join("kubernetes");
    let (pki, manifests) = (kubernetes.join("pki"), kubernetes.join("manifests"));
    make_pki(&pki);
    let etcd = make_etcd(objects());
    fs::create_dir(&manifests).unwrap();
    let data = format!("--data-dir={}", etcd.path().join("data").display());
    let advertised = format!("--advertise-address={ADDRESS}");
    for (name, flags) in [
        ("kube-apiserver", vec![advertised.as_str(), "--service-cluster-ip-range=10.96.0.0/12"]),
        ("kube-controller-manager", vec!["--cluster-cidr=10.244.0.0/16"]),
        ("etcd", vec![data.as_str()]),
    ] {
        let command: Vec<&str> = std::iter::once(name).chain(flags).collect();
        let pod = json!({"kind": "Pod", "spec": {"containers": [{"command": command}]}});
        fs::write(manifests.join(format!("{name}.yaml")), pod.to_string()).unwrap();
    }
    fs::write(kubernetes.join("admin.conf"), admin_conf(&pki)).unwrap();
    let token = token(&pki);
    Old { kubernetes, etcd, token }
}

/// On a machine of `lab` that belongs to no cluster; `folder` is a place of its own.
pub(crate) fn a_cluster_of_kubeadm_goes_on(lab: &Lab, folder: &Path) {
    let old = old_cluster(folder);
    let database = old.etcd.path().join("data/member/snap/db");
    let before = fs::read(&database).unwrap();
    let init = format!("init --from-kubeadm={}", old.kubernetes.display());
    let said =
        kijabi(lab, MACHINE, &format!("{init} {}", as_machine(lab, MACHINE, ADDRESS))).unwrap();
    assert!(said.contains("not served by this version: 1 unheardof"), "{said}");
    assert_eq!(fs::read(&database).unwrap(), before, "nothing of the old cluster is changed");

    let program = kubectl::program(kubectl::NEWEST).display().to_string();
    let conf = old.kubernetes.join("admin.conf").display().to_string();
    let ask = |conf: &str, arguments: &str| {
        let mut command = vec![program.as_str(), "--kubeconfig", conf];
        command.extend(arguments.split_whitespace());
        let output = lab.run(MACHINE, &command);
        assert!(
            output.status.success(),
            "{arguments}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(ask(&conf, "get configmap kept -o jsonpath={.data.from}"), "kubeadm");
    let version: Value = serde_json::from_str(&ask(&conf, "get --raw /version")).unwrap();
    assert_eq!(version["emulationMinor"], version["minor"], "the API level is the newest");
    // A client certificate would come before the token.
    let plain = folder.join("token.conf").display().to_string();
    let mut config: Value = serde_json::from_slice(&fs::read(&conf).unwrap()).unwrap();
    config["users"][0]["user"] = json!({"token": old.token});
    fs::write(&plain, config.to_string()).unwrap();
    let who = ask(&plain, "auth whoami -o jsonpath={.status.userInfo.username}");
    assert_eq!(who, "system:serviceaccount:default:robot");
    until(
        "that the old API server is not started",
        || Ok(ask(&conf, "get pods -n kube-system -o jsonpath={..image}")),
        |images| images.contains("kijabi:") && !images.contains("registry.k8s.io"),
    );
}

/// A k3s server's directory: one ECDSA authority for servers and one for clients, Secrets encrypted
/// with `aescbc`, and a Node with k3s' finalizer. Returns the directory that holds etcd's data.
fn k3s_server(folder: &Path) -> tempfile::TempDir {
    let tls = folder.join("tls");
    make_pki(&tls);
    let mut secret = object("Secret", "default", "kept");
    secret["data"] = json!({"from": STANDARD.encode("k3s")});
    fs::write(tls.join("plain"), stored(&secret)).unwrap();
    for name in ["server-ca", "client-ca"] {
        openssl(
            &tls,
            &[
                &format!("ecparam -name prime256v1 -genkey -noout -out {name}.key"),
                &format!("req -new -key {name}.key -subj /CN=k3s-{name}@1700000000 -out ca.csr"),
                &format!(
                    "x509 -req -in ca.csr -signkey {name}.key -days 3650 -extfile ca.ext -out {name}.crt"
                ),
            ],
        );
    }
    openssl(
        &tls,
        &[
            "x509 -req -in leaf.csr -CA server-ca.crt -CAkey server-ca.key -extfile server.ext -out serving-kube-apiserver.crt",
            "x509 -req -in leaf.csr -CA client-ca.crt -CAkey client-ca.key -extfile client.ext -out admin.crt",
            &format!(
                "enc -aes-256-cbc -K {} -iv {} -in plain -out sealed",
                "01".repeat(32),
                "02".repeat(16)
            ),
        ],
    );
    fs::copy(tls.join("sa.key"), tls.join("service.key")).unwrap();
    let keys = json!([{"name": "aescbckey", "secret": STANDARD.encode([1; 32])}]);
    let config = json!({
        "kind": "EncryptionConfiguration", "apiVersion": "apiserver.config.k8s.io/v1",
        "resources": [{"resources": ["secrets"], "providers": [{"aescbc": {"keys": keys}}, {"identity": {}}]}],
    });
    fs::create_dir(folder.join("cred")).unwrap();
    fs::write(folder.join("cred/encryption-config.json"), config.to_string()).unwrap();

    let sealed = fs::read(tls.join("sealed")).unwrap();
    let mut node = object("Node", "", "agent");
    node["metadata"]["finalizers"] = json!(["wrangler.cattle.io/node"]);
    let etcd = make_etcd(vec![
        (
            "secrets/default/kept",
            [b"k8s:enc:aescbc:v1:aescbckey:".as_slice(), &[2; 16], &sealed].concat(),
        ),
        ("serviceaccounts/default/robot", stored(&object("ServiceAccount", "default", "robot"))),
        ("minions/agent", stored(&node)),
    ]);
    fs::create_dir(folder.join("db")).unwrap();
    std::os::unix::fs::symlink(etcd.path().join("data"), folder.join("db/etcd")).unwrap();
    etcd
}

/// On `m2-k8s`, which must belong to no cluster; `folder` is a place of its own.
pub(crate) fn a_cluster_of_k3s_goes_on(lab: &Lab, folder: &Path) {
    let _etcd = k3s_server(folder);
    let machine = as_machine(lab, "m2-k8s", "192.168.1.11");
    kijabi(lab, "m2-k8s", &format!("init --from-k3s={} {machine}", folder.display())).unwrap();
    let tls = folder.join("tls").display().to_string();
    let ask = |credentials: &str, arguments: &str| {
        let server =
            format!("--server=https://127.0.0.1:6443 --certificate-authority={tls}/server-ca.crt");
        lab.kubectl("m2-k8s", &format!("--kubeconfig=/dev/null {server} {credentials} {arguments}"))
            .unwrap()
    };
    let admin = format!("--client-certificate={tls}/admin.crt --client-key={tls}/leaf.key");
    assert_eq!(ask(&admin, "get secret kept -o jsonpath={.data.from}"), STANDARD.encode("k3s"));
    assert_eq!(ask(&admin, "get service kubernetes -o jsonpath={.spec.clusterIP}"), "10.43.0.1");
    ask(&admin, "delete node agent --timeout=60s");
    let robot = format!("--token={}", token(Path::new(&tls)));
    assert!(ask(&robot, "auth whoami").contains("system:serviceaccount:default:robot"));
}
