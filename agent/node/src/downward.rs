//! The downward API, for environment variables and volumes. Whole maps such as `metadata.labels`
//! are available only in volumes, sorted and quoted.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Container as ApiContainer, Pod, ResourceFieldSelector};
use kijabi_common::ip::Dual;

use crate::pod_spec::{app_containers, effective, init_containers};
use crate::quantity::{milli, units};

/// The values that are not in the Pod object.
#[derive(Clone, Debug)]
pub(crate) struct DownwardContext {
    /// The pod's addresses.
    pub(crate) pod_ips: Vec<String>,
    /// The node's address.
    pub(crate) host_ips: Dual<IpAddr>,
    /// Millicores and bytes of memory: the defaults for a container without limits.
    pub(crate) allocatable: (i64, i64),
    /// The same for ephemeral storage.
    pub(crate) storage_bytes: i64,
}

/// The text of a field.
pub(crate) fn field(
    pod: &Pod,
    downward_context: &DownwardContext,
    path: &str,
) -> Result<String, String> {
    let meta = &pod.metadata;
    let spec = pod.spec.as_ref();
    if let Some((map, key)) = subscript(path) {
        let map = match map {
            "metadata.labels" => &meta.labels,
            "metadata.annotations" => &meta.annotations,
            _ => return Err(unsupported(path)),
        };
        return Ok(map.as_ref().and_then(|it| it.get(key)).cloned().unwrap_or_default());
    }
    Ok(match path {
        "metadata.name" => meta.name.clone().unwrap_or_default(),
        "metadata.namespace" => meta.namespace.clone().unwrap_or_default(),
        "metadata.uid" => meta.uid.clone().unwrap_or_default(),
        "metadata.labels" => lines(meta.labels.as_ref()),
        "metadata.annotations" => lines(meta.annotations.as_ref()),
        "spec.nodeName" => spec.and_then(|it| it.node_name.clone()).unwrap_or_default(),
        "spec.serviceAccountName" => {
            spec.and_then(|it| it.service_account_name.clone()).unwrap_or_default()
        }
        "status.hostIP" => downward_context.host_ips.first().to_string(),
        "status.hostIPs" => downward_context.host_ips.to_string(),
        "status.podIP" => downward_context.pod_ips.first().cloned().unwrap_or_default(),
        "status.podIPs" => downward_context.pod_ips.join(","),
        _ => return Err(unsupported(path)),
    })
}

fn unsupported(path: &str) -> String {
    format!("unsupported fieldPath: {path}")
}

/// `metadata.labels['key']` as its two parts.
fn subscript(path: &str) -> Option<(&str, &str)> {
    let (map, rest) = path.split_once("['")?;
    Some((map, rest.strip_suffix("']")?))
}

fn lines(map: Option<&BTreeMap<String, String>>) -> String {
    let lines: Vec<String> =
        map.into_iter().flatten().map(|(key, value)| format!("{key}={}", quoted(value))).collect();
    lines.join("\n")
}

/// A value in Go's quotes, as the kubelet writes them.
fn quoted(value: &str) -> String {
    let escaped = value.chars().map(|it| match it {
        '"' | '\\' => format!("\\{it}"),
        '\x07'..='\r' => format!("\\{}", char::from(b"abtnvfr"[it as usize - 7])),
        ' '..='~' => it.to_string(),
        '\0'..='\x7f' => format!("\\x{:02x}", u32::from(it)),
        // Rust and Go agree on what is printable, but Rust escapes a combining mark at the start.
        _ if format!("a{it}").escape_debug().count() == 2 => it.to_string(),
        '\u{80}'..='\u{ffff}' => format!("\\u{:04x}", u32::from(it)),
        _ => format!("\\U{:08x}", u32::from(it)),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

/// The text of a resource field of a container.
pub(crate) fn resource(
    pod: &Pod,
    downward_context: &DownwardContext,
    selector: &ResourceFieldSelector,
    own: Option<&ApiContainer>,
) -> Result<String, String> {
    let named = selector.container_name.as_deref().filter(|name| !name.is_empty());
    let container = match named {
        Some(name) => app_containers(pod)
            .iter()
            .chain(init_containers(pod))
            .find(|it| it.name == name)
            .ok_or_else(|| format!("container {name} not found"))?,
        None => own.ok_or_else(|| "containerName is required".to_owned())?,
    };
    let divisor = selector.divisor.as_ref().filter(|it| it.0 != "0" && !it.0.is_empty());
    let unsupported = || format!("unsupported container resource : {}", selector.resource);
    let (side, name) = selector.resource.split_once('.').ok_or_else(unsupported)?;
    let of_node = match name {
        "cpu" => downward_context.allocatable.0,
        "memory" => downward_context.allocatable.1,
        "ephemeral-storage" => downward_context.storage_bytes,
        _ if name.starts_with("hugepages-") => 0,
        _ => return Err(unsupported()),
    };
    let (request, limit) = effective(pod, container, name);
    let amount = if side == "limits" { limit.unwrap_or(of_node) } else { request.unwrap_or(0) };
    let by = if name == "cpu" {
        divisor.and_then(milli).unwrap_or(1_000)
    } else {
        divisor.and_then(units).unwrap_or(1)
    };
    Ok((amount.max(0) as u64).div_ceil(by.max(1) as u64).to_string())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_and_resources_become_text() {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": "p", "namespace": "n", "labels": {"b": "2", "a": "x\"y"}},
            "spec": {"nodeName": "w1", "containers": [
                {"name": "web", "resources": {"limits": {"cpu": "1500m"}}}]},
        }))
        .unwrap();
        let downward_context = DownwardContext {
            storage_bytes: 1 << 30,
            pod_ips: vec!["172.16.0.2".to_owned()],
            host_ips: "10.0.0.1".parse().unwrap(),
            allocatable: (4_000, 1 << 30),
        };
        let field = |path| field(&pod, &downward_context, path).unwrap();
        assert_eq!(field("metadata.name"), "p");
        assert_eq!(field("metadata.labels['b']"), "2");
        assert_eq!(field("metadata.labels['none']"), "");
        assert_eq!(field("metadata.labels"), "a=\"x\\\"y\"\nb=\"2\"");
        assert_eq!(field("status.podIP"), "172.16.0.2");
        assert!(super::field(&pod, &downward_context, "spec.containers").is_err());

        let resource = |resource: &str, divisor: &str| {
            let selector = ResourceFieldSelector {
                container_name: None,
                divisor: Some(Quantity(divisor.to_owned())),
                resource: resource.to_owned(),
            };
            super::resource(&pod, &downward_context, &selector, Some(&app_containers(&pod)[0]))
                .unwrap()
        };
        assert_eq!(resource("limits.cpu", "0"), "2", "rounded up");
        assert_eq!(resource("limits.cpu", "1m"), "1500");
        assert_eq!(resource("limits.memory", "1Mi"), "1024", "the node's, without a limit");
        assert_eq!(resource("requests.memory", "1"), "0");
    }
}
