//! Puts and lists in JSON, through the gRPC gateway.

use std::cell::Cell;

use anyhow::ensure;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use kijabi_proto::mvccpb::KeyValue;
use serde::Deserialize;
use serde_json::{Value, json};

use super::data::Keys;
use super::target::{Measured, Target};

#[derive(Deserialize)]
struct Response {
    header: Header,
    #[serde(default)]
    kvs: Vec<Pair>,
}

#[derive(Deserialize)]
struct Header {
    revision: String,
}

#[derive(Deserialize)]
struct Pair {
    key: String,
    value: String,
}

/// A function that posts a client's request to its member.
fn poster(target: &Target, method: &str) -> impl AsyncFn(usize, Value) -> anyhow::Result<Response> {
    let (http, endpoints) = (kijabi_net::http::client().build_http(), &target.common.endpoints);
    async move |client, body| {
        let url = format!("{}/v3/kv/{method}", endpoints[client % endpoints.len()]);
        let request = http::Request::post(url).body(Full::<Bytes>::from(body.to_string()))?;
        let response = http.request(request).await?;
        ensure!(response.status().is_success(), "the gateway answered {}", response.status());
        Ok(serde_json::from_slice(&response.into_body().collect().await?.to_bytes())?)
    }
}

fn base64(bytes: Bytes) -> String {
    STANDARD.encode(bytes)
}

pub(super) async fn put(target: &Target, keys: Keys) -> Measured {
    let (post, newest) = (poster(target, "put"), Cell::new(0));
    let measured = target.closed_loop(64, async |client, rng| {
        let (put, before) = (keys.put(keys.random(rng)), newest.get());
        let body = json!({"key": base64(put.key), "value": base64(put.value)});
        let revision: i64 = post(client, body).await?.header.revision.parse()?;
        ensure!(revision > before, "a put got revision {revision} after {before}");
        newest.set(newest.get().max(revision));
        Ok(())
    });
    measured.await
}

pub(super) async fn list(target: &Target, keys: Keys) -> Measured {
    let (keys, post) = (keys.filled(target).await?, poster(target, "range"));
    let measured = target.closed_loop(3, async |client, _| {
        let body = json!({"key": base64(keys.key(0)), "range_end": base64(keys.key(keys.count))});
        let decode = |Pair { key, value }| {
            let (key, value) = (STANDARD.decode(key)?.into(), STANDARD.decode(value)?.into());
            anyhow::Ok(KeyValue { key, value, ..Default::default() })
        };
        let kvs = post(client, body).await?.kvs.into_iter().map(decode);
        keys.check(&kvs.collect::<anyhow::Result<Vec<_>>>()?, 0..keys.count)
    });
    measured.await
}
