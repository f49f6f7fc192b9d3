//! An issuer against a server whose signer gives prepared answers.

use kijabi_client::Cache;
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use kube::client::Body;
use serde_json::{from_value, json};

use super::*;
use crate::api::Kube;
use crate::volume::payload::PayloadFile;

const CHAIN: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

/// Each answer is a condition's type, or empty for a request that is deleted. A refresh is due at once.
fn issuer(answers: &'static [&'static str]) -> Issuer {
    let mut answers = answers.iter().cycle();
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let mut body = json!({"metadata": {"uid": "u"}});
        if request.uri().query().is_some_and(|it| it.contains("fieldSelector")) {
            let (answer, past) = (*answers.next().unwrap(), Timestamp::UNIX_EPOCH);
            body["status"] = json!({"certificateChain": format!("note\n{CHAIN}"), "beginRefreshAt": past,
                "conditions": [{"type": answer, "reason": "Why", "lastTransitionTime": past}]});
            let items = Vec::from_iter((!answer.is_empty()).then_some(body));
            body = json!({"metadata": {"resourceVersion": "1"}, "items": items});
        }
        std::future::ready(
            http::Response::builder().body(Body::from(body.to_string().into_bytes())),
        )
    });
    let client = Client::new(service, "a");
    let pod = json!({"metadata": {"namespace": "a", "name": "p", "uid": "p"},
        "spec": {"nodeName": "n", "serviceAccountName": "s"}});
    let projection = json!({"keyType": "ED25519", "credentialBundlePath": "tls/both"});
    Issuer {
        events: Recorder::start(
            Arc::new(Kube::new(client.clone(), Cache::new(&[]))),
            "n",
            Shutdown::new(),
        ),
        client,
        pod: Arc::new(from_value(pod).unwrap()),
        projection: from_value(projection).unwrap(),
    }
}

#[tokio::test(start_paused = true)]
async fn rotation_goes_on_after_a_restart_a_lost_request_and_a_denial() {
    let volume = tempfile::tempdir().unwrap();
    let file = PayloadFile { bytes: b"earlier".to_vec(), mode: 0o600, owner: None };
    atomic::write(volume.path(), &[("tls/both".to_owned(), file)].into(), None).unwrap();
    let (sender, mut published) = tokio::sync::mpsc::channel(8);
    let issuer = issuer(&["", "Issued", "Denied", "Issued"]);
    tasks::spawn(
        "test",
        issuer.run(volume.path().to_owned(), move |it| sender.try_send(it).unwrap()),
    );
    let mut next = async || {
        let outcome = published.recv().await.unwrap();
        outcome.map(|mut files| String::from_utf8(files.remove(0).1).unwrap())
    };
    assert_eq!(next().await.unwrap(), "earlier");
    assert!(next().await.unwrap_err().contains("deleted without an answer"));
    let first = next().await.unwrap();
    assert!(first.ends_with(&format!(" KEY-----\n{CHAIN}")), "{first}");
    assert!(next().await.unwrap_err().contains("was denied, reason=\"Why\""));
    let denied = clock::now();
    assert_ne!(next().await.unwrap(), first, "each certificate has a key of its own");
    assert!(denied.elapsed() >= LONG_RETRY);
}
