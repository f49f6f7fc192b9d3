//! Targets for what arrives at the API server beside bodies: paths, SPDY frames and credentials.

use std::str::from_utf8;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::executor::block_on;
use kijabi_apiserver::base::request::RequestInfo;
use kijabi_apiserver::endpoints::connect::spdy::{Decoder, Event};
use kijabi_apiserver::security::authn::jwt::TokenKeys;
use kijabi_credentials::{BootstrapToken, CertificateRequest, certificate};
use rcgen::{CertificateParams, KeyPair};
use serde_json::json;

use crate::lines;

static KEYS: LazyLock<TokenKeys> = LazyLock::new(|| {
    TokenKeys::new(&KeyPair::generate().expect("a key").serialize_pem()).expect("it is usable")
});

pub(crate) fn request(input: &[u8]) -> bool {
    let Ok(uri) = http::Uri::try_from(input) else { return false };
    let parse = |method| RequestInfo::parse(&method, uri.path(), uri.query()).is_ok();
    parse(http::Method::DELETE) && parse(http::Method::GET)
}

pub(crate) fn request_seeds() -> Vec<Vec<u8>> {
    lines(
        "
        /api/v1/namespaces/a/pods/b/log?follow=true&tailLines=1
        /apis/apps/v1/watch/namespaces/a/deployments?fieldSelector=metadata.name%3Db&watch=1
        /api/v1/namespaces/a/services/https:b:80/proxy/c%2Fd/
        /api/v1/namespaces/a/finalize
        /readyz/etcd?verbose
        ",
    )
}

pub(crate) fn spdy(input: &[u8]) -> bool {
    let (mut decoder, mut events, mut size) = (Decoder::new(input), 0, 0);
    while let Ok(event) = block_on(decoder.next()) {
        events += 1;
        if let Event::Data { bytes, .. } = event {
            size += bytes.len();
        }
        assert!(size.max(events) <= input.len());
    }
    events > 0
}

pub(crate) fn spdy_seeds() -> Vec<Vec<u8>> {
    let frames: [&[u8]; 4] = [
        &[0x80, 3, 0, 2, 0, 0, 0, 6, 0, 0, 0, 1, 9, 9],
        &[0, 0, 0, 3, 1, 0, 0, 2, b'o', b'k'],
        &[0x80, 3, 0, 6, 0, 0, 0, 4, 0, 0, 0, 2],
        &[0x80, 3, 0, 3, 0, 0, 0, 8, 0, 0, 0, 5, 0, 0, 0, 5],
    ];
    vec![frames.concat()]
}

/// Bootstrap and service account tokens. No other claims than the signed ones are ever accepted.
pub(crate) fn token(input: &[u8]) -> bool {
    let Ok(text) = from_utf8(input) else { return false };
    if let Ok(token) = text.parse::<BootstrapToken>() {
        assert_eq!(format!("{}.{}", token.id(), token.secret()), text);
        return true;
    }
    KEYS.verify(text).inspect(|claims| assert_eq!(*claims, json!({"sub": "a"}))).is_some()
}

pub(crate) fn token_seeds() -> Vec<Vec<u8>> {
    vec![KEYS.sign(&json!({"sub": "a"})).expect("a token").into(), "abcdef.0123456789abcdef".into()]
}

/// A certificate request or a certificate, in DER.
pub(crate) fn csr(input: &[u8]) -> bool {
    let body = STANDARD.encode(input);
    let pem = |label| format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n");
    CertificateRequest::parse(pem("CERTIFICATE REQUEST").as_bytes()).is_ok()
        || certificate::end_of_chain(pem("CERTIFICATE").as_bytes()).is_ok()
}

pub(crate) fn csr_seeds() -> Vec<Vec<u8>> {
    let key = KeyPair::generate().expect("a key");
    let params = CertificateParams::new(["node".to_owned(), "10.0.0.1".into()]).expect("names");
    let request = params.serialize_request(&key).expect("a request");
    vec![request.der().to_vec(), params.self_signed(&key).expect("a certificate").der().to_vec()]
}
