//! `/flagz` and `/statusz`: the server's flags, and its version and age.
//!
//! Both are text for people, unless a client asks for the object by group, version and kind.

use std::collections::BTreeMap;

use http::{HeaderMap, StatusCode, header};
use kijabi_common::clock;
use kijabi_model::codec::yaml_write;
use kijabi_model::version::{GIT_VERSION, Level};
use serde_json::{Value, json};

use crate::base::exchange::{self, Response};
use crate::base::status::ApiError;

const GROUP: &str = "config.k8s.io";
const TYPES: [&str; 3] = ["application/json", "application/yaml", "text/plain"];
const PATHS: [&str; 6] = ["/flagz", "/healthz", "/livez", "/metrics", "/readyz", "/version"];

/// The two pages.
#[derive(Debug)]
pub(crate) struct Pages {
    flags: BTreeMap<String, String>,
    started: jiff::Timestamp,
}

impl Pages {
    /// The pages of a server that starts now.
    pub(crate) fn new(flags: BTreeMap<String, String>) -> Self {
        Self { flags, started: jiff::Timestamp::from_second(seconds()).unwrap_or_default() }
    }

    pub(crate) fn flagz(&self, headers: &HeaderMap) -> Response {
        let text: Vec<_> =
            self.flags.iter().map(|(name, value)| format!("{name}={value}")).collect();
        respond("Flagz", json!({"flags": self.flags}), &text.join("\n"), headers)
    }

    pub(crate) fn statusz(&self, headers: &HeaderMap, level: Level) -> Response {
        let (started, up) = (self.started.to_string(), seconds() - self.started.as_second());
        let version = GIT_VERSION.trim_start_matches('v');
        let emulated = level.to_string();
        let text = format!(
            "Started: {started}\nUp: {up} s\nBinary version: {version}\n\
             Emulation version: {emulated}\nPaths: {}",
            PATHS.join(" ")
        );
        let fields = json!({
            "startTime": started,
            "uptimeSeconds": up,
            "goVersion": "",
            "binaryVersion": version,
            "emulationVersion": emulated,
            "paths": PATHS,
        });
        respond("Statusz", fields, &text, headers)
    }
}

fn seconds() -> i64 {
    (clock::wall_ms() / 1_000) as i64
}

/// Responds in the first supported type of `Accept`.
fn respond(kind: &str, mut object: Value, text: &str, headers: &HeaderMap) -> Response {
    let accept = headers.get(header::ACCEPT).and_then(|one| one.to_str().ok());
    for choice in accept.unwrap_or_default().split(',') {
        let mut parts = choice.split(';').map(str::trim);
        let media = parts.next().unwrap_or_default();
        let parameter = |name: &str| parts.clone().find_map(|part| part.strip_prefix(name));
        let version = parameter("v=").filter(|one| matches!(*one, "v1alpha1" | "v1beta1"));
        let is_named = parameter("g=") == Some(GROUP) && parameter("as=") == Some(kind);
        match (media, version.filter(|_| is_named)) {
            ("" | "*/*" | "text/*" | "text/plain", _) => {
                let page = format!("kube-apiserver {}\n\n{text}\n", kind.to_lowercase());
                return exchange::text(StatusCode::OK, page);
            }
            ("application/json" | "application/yaml", Some(version)) => {
                object["kind"] = kind.into();
                object["apiVersion"] = format!("{GROUP}/{version}").into();
                object["metadata"] = json!({"name": "kube-apiserver"});
                if media == "application/json" {
                    return exchange::json(StatusCode::OK, &object);
                }
                let body = yaml_write::write(&object);
                return exchange::with_type(StatusCode::OK, "application/yaml", body);
            }
            _ => {}
        }
    }
    exchange::error(&ApiError::not_acceptable_types(&TYPES))
}
