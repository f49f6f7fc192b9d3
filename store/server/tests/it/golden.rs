//! Replays requests recorded against etcd 3.6's JSON gateway, and compares the responses.
//!
//! The cases run in order on one store, so revisions are exact. Ids, terms, sizes, hashes, tokens
//! and remaining times are masked in the recording (`"*"`); everything else must agree.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::Request;
use http_body_util::Full;
use kijabi_harness::embedded::config;
use kijabi_harness::poll::TIMEOUT;
use kijabi_harness::web::{Lines, read, send};
use kijabi_server::Member;
use serde_json::{Map, Value, json};

const RECORDING: &str = include_str!("../data/etcd-3.6.jsonl");

/// The recording's marker for a stream that went silent.
const SILENCE: &str = "no more lines in 4 s";

/// Fields that differ from one member to the next.
const MASKED: &[&str] = &[
    "cluster_id",
    "member_id",
    "raft_term",
    "leader",
    "raftIndex",
    "raftTerm",
    "raftAppliedIndex",
    "dbSize",
    "dbSizeInUse",
    "dbSizeQuota",
    "hash",
    "token",
    "version",
    "etcdserver",
    "etcdcluster",
    "storage",
    "storageVersion",
    "peerURLs",
    "clientURLs",
];

/// Masks as the recorder does. `path` has the names of the enclosing fields.
fn mask(value: Value, path: &mut Vec<String>) -> Value {
    match value {
        Value::Array(items) => {
            Value::Array(items.into_iter().map(|item| mask(item, path)).collect())
        }
        Value::Object(fields) => Value::Object(mask_fields(fields, path)),
        other => other,
    }
}

fn mask_fields(fields: Map<String, Value>, path: &mut Vec<String>) -> Map<String, Value> {
    let granted = fields.contains_key("grantedTTL");
    let in_key_value = path
        .last()
        .is_some_and(|name| ["kvs", "prev_kv", "prev_kvs", "kv"].contains(&name.as_str()));
    let in_member = path.iter().any(|name| name == "members");
    let mut masked = Map::new();
    for (name, value) in fields {
        let value = match (name.as_str(), value) {
            ("version", value) if in_key_value => value,
            ("ID" | "name", _) if in_member => "*".into(),
            ("keys", Value::Array(mut keys)) => {
                keys.sort_by_key(ToString::to_string);
                Value::Array(keys)
            }
            ("TTL", value) if granted && value != "-1" => "*".into(),
            (name, _) if MASKED.contains(&name) => "*".into(),
            (_, value) => {
                path.push(name.clone());
                let value = mask(value, path);
                path.pop();
                value
            }
        };
        masked.insert(name, value);
    }
    masked
}

/// Runs one case, and returns the response in the recording's format.
async fn run_case(member: &Member, case: &Value, tokens: &mut BTreeMap<String, String>) -> Value {
    let body = match &case["body"] {
        Value::Null => None,
        Value::String(text) if text == "large" => {
            let value = BASE64_STANDARD.encode(vec![b'x'; 1_600_000]);
            Some(json!({"key": BASE64_STANDARD.encode("huge"), "value": value}).to_string())
        }
        // Python writes a space after each comma and colon, and errors name columns.
        Value::String(text) => Some(text.strip_prefix("raw:").unwrap_or(text).to_owned()),
        value => Some(python_json(value)),
    };
    let method = case["method"].as_str().unwrap();
    let mut request =
        Request::builder().method(method).uri(case["path"].as_str().unwrap()).header("host", "a");
    let token = case["token"].as_str().unwrap_or_default();
    let save_as = token.strip_prefix("save:");
    if !token.is_empty() && save_as.is_none() {
        let known = tokens.get(token).map(String::as_str);
        request =
            request.header("authorization", token.strip_prefix("raw:").or(known).unwrap_or("none"));
    }
    let request = request.body(Full::from(body.unwrap_or_default())).unwrap();
    let response = send(member, request).await;
    let code = response.status().as_u16();
    if let Some(lines) = case["stream_lines"].as_u64().filter(|_| code == 200) {
        let recorded = &case["answer"]["lines"];
        let lines = read_lines(Lines::of(response), lines, recorded).await;
        return json!({"code": code, "lines": lines});
    }
    let (_, _, text) = read(response).await;
    let Ok(actual) = serde_json::from_str::<Value>(&text) else {
        return json!({"code": code, "text": text});
    };
    if let (Some(name), Some(token)) = (save_as, actual["token"].as_str()) {
        tokens.insert(name.to_owned(), token.to_owned());
    }
    json!({"code": code, "json": mask(actual, &mut Vec::new())})
}

/// Reads as many lines as were recorded. A recorded silence is checked with a short timeout.
async fn read_lines(mut stream: Lines, lines: u64, recorded: &Value) -> Value {
    let mut received = Vec::new();
    while (received.len() as u64) < lines {
        let silent = recorded[received.len()] == SILENCE;
        let timeout = if silent { Duration::from_millis(200) } else { TIMEOUT };
        match tokio::time::timeout(timeout, stream.next()).await {
            Ok(Some(line)) => received.push(mask(line, &mut Vec::new())),
            Ok(None) => break,
            Err(_elapsed) => {
                received.push(SILENCE.into());
                break;
            }
        }
    }
    Value::Array(received)
}

/// JSON as Python writes it.
fn python_json(value: &Value) -> String {
    match value {
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(python_json).collect();
            format!("[{}]", items.join(", "))
        }
        Value::Object(fields) => {
            let field = |(name, value): (&String, &Value)| {
                format!("{}: {}", Value::String(name.clone()), python_json(value))
            };
            let fields: Vec<String> = fields.iter().map(field).collect();
            format!("{{{}}}", fields.join(", "))
        }
        other => other.to_string(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_match_the_etcd_recording() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start(config(dir.path())).await.unwrap();
    let (mut differences, mut tokens, mut count) = (Vec::new(), BTreeMap::new(), 0);
    for line in RECORDING.lines() {
        let mut case: Value = serde_json::from_str(line).unwrap();
        if case["name"] == "maintenance downgrade validate" {
            // The target is the version before the member's own.
            case["body"]["version"] = "3.6.0".into();
        }
        let actual = run_case(&member, &case, &mut tokens).await;
        count += 1;
        if actual != case["answer"] {
            let (name, expected) = (&case["name"], &case["answer"]);
            differences.push(format!("{name}\n  recorded: {expected}\n  answered: {actual}"));
        }
    }
    assert_eq!(count, 250);
    assert!(differences.is_empty(), "{} differ:\n{}", differences.len(), differences.join("\n"));
    member.shutdown().await;
}
