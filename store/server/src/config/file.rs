//! Reads `--config-file` (YAML), with bounded size.
//!
//! The keys are the flags' names, except for the TLS, discovery and socket groups. Numeric
//! durations are nanoseconds.

use std::collections::BTreeMap;

use kijabi_common::spelling::nearest;
use serde_json::Value;

use super::flags::{flag_type, set_flag};
use super::settings::Notice;
use super::table::{self, Deprecated, Draft, FlagType};

const BYTES_MAX: u64 = 1 << 20;
/// Each alias may copy its anchor, so their number is limited.
const ALIASES_MAX: usize = 64;
const NODES_MAX: usize = 20_000;

/// Keys of `client-transport-security` and `peer-transport-security` with the flags of both.
const SECURITY: &[(&str, &str, &str)] = &[
    ("cert-file", "cert-file", "peer-cert-file"),
    ("key-file", "key-file", "peer-key-file"),
    ("client-cert-file", "client-cert-file", "peer-client-cert-file"),
    ("client-key-file", "client-key-file", "peer-client-key-file"),
    ("client-cert-auth", "client-cert-auth", "peer-client-cert-auth"),
    ("trusted-ca-file", "trusted-ca-file", "peer-trusted-ca-file"),
    ("crl-file", "client-crl-file", "peer-crl-file"),
    ("auto-tls", "auto-tls", "peer-auto-tls"),
    ("allowed-hostname", "client-cert-allowed-hostname", "peer-cert-allowed-hostname"),
    ("allowed-cn", "", "peer-cert-allowed-cn"),
    ("skip-client-san-verification", "", "peer-skip-client-san-verification"),
];

/// Flags that are not top-level keys: etcd ignores them like unknown keys. Certificates, discovery
/// and sockets have their own groups.
const FLAG_ONLY: &[&str] = &[
    "auto-tls",
    "cert-file",
    "client-cert-allowed-hostname",
    "client-cert-auth",
    "client-cert-file",
    "client-crl-file",
    "client-key-file",
    "config-file",
    "discovery-cacert",
    "discovery-cert",
    "discovery-dial-timeout",
    "discovery-endpoints",
    "discovery-fallback",
    "discovery-insecure-skip-tls-verify",
    "discovery-insecure-transport",
    "discovery-keepalive-time",
    "discovery-keepalive-timeout",
    "discovery-key",
    "discovery-password",
    "discovery-request-timeout",
    "discovery-token",
    "discovery-user",
    "key-file",
    "peer-auto-tls",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
    "peer-cert-file",
    "peer-client-cert-auth",
    "peer-client-cert-file",
    "peer-client-key-file",
    "peer-crl-file",
    "peer-key-file",
    "peer-skip-client-san-verification",
    "peer-trusted-ca-file",
    "raft-read-timeout",
    "raft-write-timeout",
    "socket-reuse-address",
    "socket-reuse-port",
    "trusted-ca-file",
    "version",
];

/// Reads the file into the draft.
pub(super) fn read(path: &str, draft: &mut Draft) -> Result<(), String> {
    let size = std::fs::metadata(path).map_err(|error| open_error(path, &error))?.len();
    if size > BYTES_MAX {
        return Err(format!("larger than {BYTES_MAX} bytes"));
    }
    let text = kijabi_common::config_text::read(path).map_err(|error| open_error(path, &error))?;
    let settings = parse(&text)?;
    draft.notice(
        Notice::info("loaded server configuration, other configuration command line flags and environment variables will be ignored if provided")
            .with("path", path),
    );
    for (name, value) in settings {
        // Go's JSON decoder matches keys case-insensitively.
        let name = name.to_lowercase();
        if FLAG_ONLY.contains(&name.as_str()) || is_ignored(&name) {
            unrecognized(&name, draft);
        } else {
            apply(&name, &value, draft)?;
        }
    }
    Ok(())
}

fn open_error(path: &str, error: &std::io::Error) -> String {
    let reason = match error.kind() {
        std::io::ErrorKind::NotFound => "no such file or directory".into(),
        std::io::ErrorKind::PermissionDenied => "permission denied".into(),
        _ => error.to_string(),
    };
    format!("open {path}: {reason}")
}

fn parse(text: &str) -> Result<BTreeMap<String, Value>, String> {
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_aliases: ALIASES_MAX,
            max_anchors: ALIASES_MAX,
            max_nodes: NODES_MAX,
        },
    };
    serde_saphyr::from_str_with_options(text, options)
        .map(Option::unwrap_or_default)
        .map_err(|error| error.to_string().lines().next().unwrap_or_default().to_owned())
}

fn apply(name: &str, value: &Value, draft: &mut Draft) -> Result<(), String> {
    match (name, value) {
        (_, Value::Null) => Ok(()),
        ("client-transport-security", Value::Object(keys)) => {
            for (key, value) in keys {
                if key == "allowed-cn" {
                    draft.config.client_tls.allowed_cns =
                        super::values::parse_list(&to_flag_value(key, value)?);
                } else {
                    apply_security(key, value, |row| row.1, name, draft)?;
                }
            }
            Ok(())
        }
        ("peer-transport-security", Value::Object(keys)) => {
            for (key, value) in keys {
                apply_security(key, value, |row| row.2, name, draft)?;
            }
            Ok(())
        }
        ("client-transport-security" | "peer-transport-security", _) => {
            Err(format!("invalid {name}"))
        }
        ("socket-options", Value::Object(keys)) => {
            for (key, value) in keys {
                apply(&format!("socket-{key}"), value, draft)?;
            }
            Ok(())
        }
        ("discovery-config", Value::Object(keys)) => {
            for (key, value) in keys {
                match value {
                    Value::Object(client) if key == "client" => {
                        for (key, value) in client {
                            apply(&format!("discovery-{key}"), value, draft)?;
                        }
                    }
                    value => apply(&format!("discovery-{key}"), value, draft)?,
                }
            }
            Ok(())
        }
        (name, value) => {
            let Some(kind) = flag_type(name) else {
                unrecognized(name, draft);
                return Ok(());
            };
            let mut text = to_flag_value(name, value)?;
            if kind == FlagType::Duration && matches!(value, Value::Number(_)) {
                text.push_str("ns");
            }
            set_flag(draft, name, &text)
                .map_err(|reason| format!("invalid value \"{text}\" for {name}: {reason}"))
        }
    }
}

fn unrecognized(key: &str, draft: &mut Draft) {
    let mut notice = Notice::warning("unrecognized key in the configuration file").with("key", key);
    let flags = super::flag_help().map(|it| it.name).filter(|it| !FLAG_ONLY.contains(it));
    let nearest = match key.split_once('.') {
        Some((_, key)) => nearest(key, SECURITY.iter().map(|row| row.0)),
        None => nearest(key, flags.chain(["client-transport-security", "peer-transport-security"])),
    };
    if let Some(nearest) = nearest {
        notice = notice.with("did-you-mean", nearest);
    }
    draft.notice(notice);
}

/// Whether it is an obsolete flag.
fn is_ignored(name: &str) -> bool {
    matches!(table::find_deprecated(name), Some((Deprecated::Ignored, _)))
}

type Row = (&'static str, &'static str, &'static str);

fn apply_security(
    key: &str,
    value: &Value,
    flag: fn(&Row) -> &'static str,
    group: &str,
    draft: &mut Draft,
) -> Result<(), String> {
    match SECURITY.iter().find(|row| row.0 == key).map(flag).filter(|flag| !flag.is_empty()) {
        Some(flag) => apply(flag, value, draft),
        None => {
            unrecognized(&format!("{group}.{key}"), draft);
            Ok(())
        }
    }
}

/// Formats a value as on the command line.
fn to_flag_value(name: &str, value: &Value) -> Result<String, String> {
    Ok(match value {
        Value::String(text) => text.clone(),
        Value::Bool(on) => on.to_string(),
        Value::Number(number) => number.to_string(),
        Value::Array(list) if list.iter().all(Value::is_string) => {
            let parts: Vec<&str> = list.iter().filter_map(Value::as_str).collect();
            parts.join(",")
        }
        Value::Object(object) if object.is_empty() => String::new(),
        _ => return Err(format!("invalid value for {name}")),
    })
}
