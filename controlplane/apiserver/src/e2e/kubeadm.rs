//! Replaces kube-apiserver on the keys, certificates and stored objects of a kubeadm cluster.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use kijabi_meta::codec::protobuf;
use kijabi_meta::schema::type_of_kind;
use serde_json::{Value, json};

use super::{Client, Cluster, config};
use crate::ApiServer;
use crate::backend::storage::Key;
use crate::pki::KeyCert;
use crate::testing::{Etcd, openssl_in};

/// Authority, key of service accounts and administrator, all with RSA and in PKCS#1; and an
/// administrator of an authority for clients alone, with elliptic curves, as k3s has it.
fn make_pki(pki: &Path) -> [KeyCert; 2] {
    std::fs::create_dir(pki).unwrap();
    let ca = "basicConstraints=critical,CA:TRUE\nkeyUsage=critical,digitalSignature,keyCertSign\n\
              subjectKeyIdentifier=hash\n";
    std::fs::write(pki.join("ca.ext"), ca).unwrap();
    let admin = "keyUsage=critical,digitalSignature\nextendedKeyUsage=clientAuth\n";
    std::fs::write(pki.join("admin.ext"), admin).unwrap();
    for command in [
        "genrsa -traditional -out ca.key 2048",
        "req -new -key ca.key -subj /CN=kubernetes -out ca.csr",
        "x509 -req -in ca.csr -signkey ca.key -days 3650 -extfile ca.ext -out ca.crt",
        "genrsa -traditional -out sa.key 2048",
        "rsa -in sa.key -pubout -out sa.pub",
        "genrsa -traditional -out admin.key 2048",
        "req -new -key admin.key -subj /O=system:masters/CN=kubernetes-admin -out admin.csr",
        "x509 -req -in admin.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 365 -extfile admin.ext \
         -out admin.crt",
        "ecparam -name prime256v1 -genkey -noout -out client-ca.key",
        "req -new -key client-ca.key -subj /CN=k3s-client-ca@1700000000 -out client-ca.csr",
        "x509 -req -in client-ca.csr -signkey client-ca.key -days 3650 -extfile ca.ext -out client-ca.crt",
        "ecparam -name prime256v1 -genkey -noout -out k3s.key",
        "req -new -key k3s.key -subj /O=system:masters/CN=system:admin -out k3s.csr",
        "x509 -req -in k3s.csr -CA client-ca.crt -CAkey client-ca.key -CAcreateserial -days 365 \
         -extfile admin.ext -out k3s.crt",
    ] {
        openssl_in(pki, command);
    }
    let text = |name: &str| std::fs::read_to_string(pki.join(name)).unwrap();
    ["admin", "k3s"].map(|name| KeyCert {
        cert_pem: text(&format!("{name}.crt")),
        key_pem: text(&format!("{name}.key")),
    })
}

/// A token as the old cluster signed it.
fn old_token(pki: &Path, claims: &Value) -> String {
    let part = |value: Value| URL_SAFE_NO_PAD.encode(value.to_string());
    let message = format!("{}.{}", part(json!({"alg": "RS256"})), part(claims.clone()));
    std::fs::write(pki.join("message"), &message).unwrap();
    openssl_in(pki, "dgst -sha256 -sign sa.key -out signature message");
    let signature = std::fs::read(pki.join("signature")).unwrap();
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature))
}

async fn put(etcd: &Etcd, prefix: &str, object: &Value) {
    let kind = type_of_kind("", "v1", object["kind"].as_str().unwrap()).unwrap();
    let name = object["metadata"]["name"].as_str().unwrap();
    let key = Key::object(prefix, "default", name).unwrap();
    etcd.client().create(&key, protobuf::encode(object, kind), 0).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_issued_before_migration_stay_valid() {
    let (etcd, folder) = (Etcd::start().await, tempfile::tempdir().unwrap());
    let pki = folder.path().join("pki");
    let [admin, of_k3s] = make_pki(&pki);
    let account = json!({"name": "robot", "uid": "u1"});
    let issuer = "https://kubernetes.default.svc.cluster.local";
    let bound = old_token(
        &pki,
        &json!({
            "iss": issuer, "aud": [issuer], "exp": 4_000_000_000_u64, "iat": 1, "nbf": 1,
            "sub": "system:serviceaccount:default:robot",
            "kubernetes.io": {"namespace": "default", "serviceaccount": account},
        }),
    );
    let kept = old_token(
        &pki,
        &json!({
            "iss": "kubernetes/serviceaccount",
            "sub": "system:serviceaccount:default:robot",
            "kubernetes.io/serviceaccount/namespace": "default",
            "kubernetes.io/serviceaccount/secret.name": "robot-token",
            "kubernetes.io/serviceaccount/service-account.name": "robot",
            "kubernetes.io/serviceaccount/service-account.uid": "u1",
        }),
    );
    let object = |kind: &str, name: &str, uid: &str| {
        let metadata = json!({"name": name, "namespace": "default", "uid": uid,
                              "creationTimestamp": "2024-01-01T00:00:00Z"});
        json!({"apiVersion": "v1", "kind": kind, "metadata": metadata})
    };
    put(&etcd, "serviceaccounts", &object("ServiceAccount", "robot", "u1")).await;
    let mut secret = object("Secret", "robot-token", "u2");
    secret["type"] = "kubernetes.io/service-account-token".into();
    secret["metadata"]["annotations"] = json!({"kubernetes.io/service-account.name": "robot"});
    secret["data"] = json!({"token": STANDARD.encode(&kept)});
    put(&etcd, "secrets", &secret).await;

    let server = ApiServer::start(config(&etcd, &folder)).await.unwrap();
    Cluster::wait_ready(&server).await;
    let admin = Client::new(&server, Some(&admin));
    let secrets = "/api/v1/namespaces/default/secrets";
    let (code, found) = admin.get(&format!("{secrets}/robot-token")).await;
    assert_eq!((code, &found["data"]), (200, &secret["data"]), "{found}");
    assert_eq!(Client::new(&server, Some(&of_k3s)).get(secrets).await.0, 200);
    let stranger = || Client::new(&server, None);
    for token in [&bound, &kept] {
        let (code, review) = admin
            .post("/apis/authentication.k8s.io/v1/tokenreviews", json!({"spec": {"token": token}}))
            .await;
        assert_eq!(code, 201, "{review}");
        assert_eq!(review["status"]["user"]["username"], "system:serviceaccount:default:robot");
        assert_eq!(stranger().with_token(token).get("/api").await.0, 200);
    }
    let ask = json!({"spec": {"expirationSeconds": 600}});
    let ask = admin.post("/api/v1/namespaces/default/serviceaccounts/robot/token", ask).await;
    let header = ask.1["status"]["token"].as_str().unwrap().split_once('.').unwrap().0.to_owned();
    let header = URL_SAFE_NO_PAD.decode(header).unwrap();
    let header: Value = serde_json::from_slice(&header).unwrap();
    let (_, keys) = admin.get("/openid/v1/jwks").await;
    assert_eq!((&header["alg"], &header["kid"]), (&json!("RS256"), &keys["keys"][0]["kid"]));

    // Deleting the Secret revokes its token.
    admin.send("DELETE", &format!("{secrets}/robot-token"), None).await;
    stranger().with_token(&kept).get_until("/api", |(code, _)| *code == 401).await;
    assert_eq!(stranger().with_token(&bound).get("/api").await.0, 200);
}
