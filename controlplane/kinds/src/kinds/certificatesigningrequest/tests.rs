//! Tests of CertificateSigningRequest validation through each endpoint.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, KeyPair};

use super::*;
use crate::testing::shown;

const KIND: CertificateSigningRequest = CertificateSigningRequest;

fn request() -> Value {
    let key = KeyPair::generate().unwrap();
    let request = CertificateParams::default().serialize_request(&key).unwrap();
    json!({"metadata": {"name": "r"}, "spec": {
        "request": STANDARD.encode(request.pem().unwrap()),
        "signerName": "example.com/any", "usages": ["client auth"]}})
}

fn with(mut object: Value, status: Value) -> Value {
    object["status"] = status;
    object
}

fn decided(kind: &str) -> Value {
    json!({"conditions": [{"type": kind, "status": "True"}]})
}

#[test]
fn a_bad_request_gets_all_that_is_wrong_with_it() {
    assert_eq!(shown(&KIND.validate_create(&request())), Vec::<String>::new());
    let mut bad = request();
    bad["spec"]["usages"] = json!(["client auth", "fun", "client auth"]);
    bad["spec"]["signerName"] = "Example/any".into();
    bad["spec"]["expirationSeconds"] = 599.into();
    let got = shown(&KIND.validate_create(&bad));
    assert!(
        got[0].starts_with(r#"spec.usages[1]: Unsupported value: "fun": supported values: "any","#)
    );
    assert_eq!(got[1], r#"spec.usages[2]: Duplicate value: "client auth""#);
    assert!(
        got[2].starts_with(r#"spec.signerName: Invalid value: "Example": validating label "Example": a lowercase RFC 1123 label"#),
        "{got:?}"
    );
    assert_eq!(
        got[3..],
        [
            r#"spec.signerName: Invalid value: "Example": should be a domain with at least two segments separated by dots"#,
            "spec.expirationSeconds: Invalid value: 599: may not specify a duration less than 600 seconds (10 minutes)",
        ]
    );
    for (signer, text) in [
        ("", "spec.signerName: Required value"),
        (
            "a.b/c/d",
            "spec.signerName: Invalid value: \"a.b/c/d\": must be a fully qualified domain and path of the form 'example.com/signer-name'",
        ),
        (
            "kubernetes.io/legacy-unknown",
            r#"spec.signerName: Invalid value: "kubernetes.io/legacy-unknown": the legacy signerName is not allowed via this API version"#,
        ),
    ] {
        let mut bad = request();
        bad["spec"]["signerName"] = signer.into();
        assert_eq!(shown(&KIND.validate_create(&bad)), [text]);
    }
}

#[test]
fn the_server_sets_the_requesters_identity() {
    let mut object = request();
    object["spec"]["username"] = "admin".into();
    object["spec"]["groups"] = json!(["system:masters"]);
    KIND.record_requester(&mut object, &json!({"username": "alice"}));
    assert_eq!(object["spec"]["username"], "alice");
    assert_eq!(object["spec"].get("groups"), None);
}

#[test]
fn only_the_approval_subresource_can_approve() {
    let old = request();
    let wished = with(old.clone(), decided("Approved"));

    let mut object = wished.clone();
    KIND.prepare_update(&mut object, &old);
    assert_eq!(object, old);

    let mut object = wished.clone();
    KIND.prepare_status_update(&mut object, &old);
    assert_eq!(
        shown(&KIND.validate_status_update(&object, &old)),
        [r#"status.conditions: Forbidden: updates may not add a condition of type "Approved""#]
    );

    let mut object = wished;
    object["spec"]["signerName"] = "example.com/other".into();
    prepare_approval(&mut object, &old);
    assert_eq!(object["spec"], old["spec"]);
    assert_eq!(shown(&validate_approval(&object, &old)), Vec::<String>::new());
}

#[test]
fn an_approval_cannot_be_removed_or_reversed() {
    let approved = with(request(), decided("Approved"));
    for (status, text) in [
        (
            json!({}),
            r#"status.conditions: Forbidden: updates may not remove a condition of type "Approved""#,
        ),
        (
            json!({"conditions": [{"type": "Approved", "status": "True"}, {"type": "Denied", "status": "True"}]}),
            r#"status.conditions: Invalid value: "Denied": Approved and Denied conditions are mutually exclusive"#,
        ),
        (
            json!({"conditions": [{"type": "Approved", "status": "False"}]}),
            r#"status.conditions[0].status: Unsupported value: "False": supported values: "True""#,
        ),
    ] {
        let mut object = with(approved.clone(), status);
        prepare_approval(&mut object, &approved);
        assert_eq!(shown(&validate_approval(&object, &approved)), [text]);
    }
}

#[test]
fn a_certificate_is_set_once_and_through_the_status() {
    let key = KeyPair::generate().unwrap();
    let pem = CertificateParams::default().self_signed(&key).unwrap().pem();
    let issued = |text: &str| json!({"certificate": STANDARD.encode(text)});
    let old = request();
    let new = with(old.clone(), issued(&pem));
    assert_eq!(shown(&KIND.validate_status_update(&new, &old)), Vec::<String>::new());
    assert_eq!(
        shown(&KIND.validate_status_update(&with(old.clone(), issued(&pem.repeat(2))), &new)),
        ["status.certificate: Forbidden: updates may not modify existing certificate content"]
    );
    assert_eq!(
        shown(&KIND.validate_status_update(&with(old.clone(), issued("x")), &old)),
        [
            r#"status.certificate: Invalid value: "<certificate data>": must contain at least one CERTIFICATE PEM block"#
        ]
    );
    assert_eq!(
        shown(&validate_approval(&new, &old)),
        ["status.certificate: Forbidden: updates may not set certificate content"]
    );
}

#[test]
fn times_are_filled_in_and_kept() {
    let now: Timestamp = "2026-01-02T00:00:00Z".parse().unwrap();
    let before = json!({"conditions": [{"type": "Approved", "status": "True",
        "lastUpdateTime": "2026-01-01T00:00:00Z", "lastTransitionTime": "2026-01-01T00:00:00Z"}]});
    let mut object = with(request(), decided("Approved"));
    KIND.stamp_times(&mut object, &with(request(), before), now);
    let condition = &object["status"]["conditions"][0];
    assert_eq!(condition["lastUpdateTime"], "2026-01-02T00:00:00Z");
    assert_eq!(condition["lastTransitionTime"], "2026-01-01T00:00:00Z");
}

#[test]
fn a_table_shows_how_far_a_request_is() {
    let created = "2026-01-01T00:00:00Z";
    let now: Timestamp = created.parse().unwrap();
    for (status, text) in [
        (json!({}), "Pending"),
        (decided("Approved"), "Approved"),
        (decided("Denied"), "Denied"),
        (json!({"conditions": [{"type": "Approved"}, {"type": "Failed"}]}), "Approved,Failed"),
        (json!({"conditions": [{"type": "Approved"}], "certificate": "eA=="}), "Approved,Issued"),
    ] {
        let mut object = with(request(), status);
        object["metadata"]["creationTimestamp"] = created.into();
        object["spec"]["username"] = "alice".into();
        object["spec"]["expirationSeconds"] = 86_400.into();
        let row = KIND.row(&object, now);
        assert_eq!(json!(row), json!(["r", "0s", "example.com/any", "alice", "24h", text]));
    }
}
