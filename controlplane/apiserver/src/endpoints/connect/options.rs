//! Converts a connect request's query to an options object, which admission may change, and that to
//! the kubelet's query.

use form_urlencoded::Serializer;
use serde_json::{Map, Value, json};

use crate::base::request::Query;
use crate::base::status::ApiError;

/// Each stream's name in the options and in the kubelet's query.
const STREAMS: [(&str, &str); 4] =
    [("stderr", "error"), ("stdin", "input"), ("stdout", "output"), ("tty", "tty")];

/// `PodExecOptions` and the like of a query, or the options of a proxy with its path.
pub(super) fn from_query(kind: &str, query: &Query, path: &str) -> Result<Value, ApiError> {
    let mut options = Map::new();
    options.insert("kind".into(), kind.into());
    options.insert("apiVersion".into(), "v1".into());
    if kind.ends_with("ProxyOptions") {
        if !path.is_empty() {
            options.insert("path".into(), path.into());
        }
        return Ok(Value::Object(options));
    }
    if kind == "PodPortForwardOptions" {
        let ports = ports(query)?;
        if !ports.is_empty() {
            options.insert("ports".into(), json!(ports));
        }
        return Ok(Value::Object(options));
    }
    for (name, _) in STREAMS {
        if query.flag(name) {
            options.insert(name.into(), true.into());
        }
    }
    if let Some(container) = query.get("container").filter(|name| !name.is_empty()) {
        options.insert("container".into(), container.into());
    }
    if kind == "PodExecOptions" {
        let command: Vec<&str> = query.all("command").collect();
        let command = if command.is_empty() { Value::Null } else { json!(command) };
        options.insert("command".into(), command);
    }
    Ok(Value::Object(options))
}

fn ports(query: &Query) -> Result<Vec<u16>, ApiError> {
    let given = query.all("ports").flat_map(|list| list.split(','));
    let parsed = given.map(|port| {
        port.parse().map_err(|_| {
            let why = format!("strconv.ParseUint: parsing {port:?}: invalid syntax");
            ApiError::bad_request(format!("cannot convert to []int32: {why}"))
        })
    });
    parsed.collect()
}

/// The kubelet's query for these options.
pub(super) fn for_node(options: &Value) -> String {
    let mut pairs = Serializer::new(String::new());
    for word in options["command"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        pairs.append_pair("command", word);
    }
    for (name, short) in STREAMS {
        if options[name] == true {
            pairs.append_pair(short, "1");
        }
    }
    if let Some(ports) = options["ports"].as_array() {
        let ports: Vec<String> = ports.iter().map(Value::to_string).collect();
        pairs.append_pair("port", &ports.join(","));
    }
    pairs.finish()
}

/// The container that is meant: the named one, or the only one.
pub(super) fn container(pod: &Value, asked: &str) -> Result<String, ApiError> {
    let names = |list: &str| -> Vec<String> {
        let containers = pod["spec"][list].as_array().into_iter().flatten();
        containers.filter_map(|one| one["name"].as_str().map(str::to_owned)).collect()
    };
    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
    let own = names("containers");
    if asked.is_empty()
        && let [only] = own.as_slice()
    {
        return Ok(only.clone());
    }
    let all = [names("initContainers"), own, names("ephemeralContainers")].concat();
    if asked.is_empty() {
        let text = format!(
            "a container name must be specified for pod {name}, choose one of: [{}]",
            all.join(" ")
        );
        return Err(ApiError::bad_request(text));
    }
    if all.iter().any(|one| one == asked) {
        return Ok(asked.to_owned());
    }
    Err(ApiError::bad_request(format!("container {asked} is not valid for pod {name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_translated_to_kubelet_query_parameters() {
        for (kind, query, want) in [
            (
                "PodExecOptions",
                "command=sh&command=-c&command=a+%26+b&container=x&stdin=true&stdout=1&stderr=false&tty",
                "command=sh&command=-c&command=a+%26+b&input=1&output=1&tty=1",
            ),
            ("PodAttachOptions", "command=sh&stdout=true&stderr=true", "error=1&output=1"),
            ("PodPortForwardOptions", "ports=80,443&ports=1", "port=80%2C443%2C1"),
            ("PodPortForwardOptions", "stdin=true", ""),
        ] {
            let options = from_query(kind, &Query::parse(query), "").unwrap();
            assert_eq!(for_node(&options), want, "{kind} {query}");
        }
        for port in ["x", "-1", "65536", ""] {
            let query = Query::parse(&format!("ports={port}"));
            assert!(from_query("PodPortForwardOptions", &query, "").is_err(), "{port:?}");
        }
    }

    #[test]
    fn a_container_is_the_named_one_or_the_only_one() {
        let one = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}],
            "initContainers": [{"name": "i"}]}});
        let two = json!({"metadata": {"name": "p"}, "spec": {
            "containers": [{"name": "a"}, {"name": "b"}], "ephemeralContainers": [{"name": "e"}]}});
        let ask = |pod, asked| container(pod, asked).unwrap_or_else(|error| error.to_string());
        assert_eq!(ask(&one, ""), "a");
        assert_eq!(ask(&one, "i"), "i");
        assert_eq!(ask(&two, "e"), "e");
        assert_eq!(ask(&two, "x"), "container x is not valid for pod p");
        assert_eq!(
            ask(&two, ""),
            "a container name must be specified for pod p, choose one of: [a b e]"
        );
    }
}
