//! `pods/log`, proxied from the kubelet. An unscheduled pod gives 204 No Content.

use http::StatusCode;
use kijabi_common::tasks::Shutdown;
use kijabi_model::field::FieldError;
use serde_json::Value;

use crate::base::exchange::{self, ApiRequest, Response, is_websocket};
use crate::base::request::{Query, RequestInfo};
use crate::base::status::{ApiError, GroupResource};
use crate::endpoints::connect::websocket;
use crate::endpoints::nodes::{self, Nodes};

// Differs from Kubernetes: the agent's certificate is always verified, also when
// `insecureSkipTLSVerifyBackend` is asked for.
/// The options that are passed to the kubelet.
const OPTIONS: [&str; 8] = [
    "follow",
    "previous",
    "timestamps",
    "sinceSeconds",
    "sinceTime",
    "tailLines",
    "limitBytes",
    "stream",
];

/// Fetches logs.
pub(crate) struct Logs {
    nodes: Nodes,
    shutdown: Shutdown,
}

impl Logs {
    /// Logs of the pods on `nodes`, which end with `shutdown`.
    pub(crate) fn new(nodes: Nodes, shutdown: Shutdown) -> Self {
        Self { nodes, shutdown }
    }

    /// Answers a request for a log.
    pub(crate) async fn answer(&self, request: ApiRequest) -> Response {
        let ApiRequest { info, headers, upgrade, .. } = request;
        let fetched = self.fetch(&info).await;
        let answered = match upgrade.filter(|_| is_websocket(&headers)) {
            Some(client) => {
                fetched.and_then(|log| websocket::send(&headers, client, log, &self.shutdown))
            }
            None => fetched,
        };
        answered.unwrap_or_else(|error| exchange::error(&error))
    }

    async fn fetch(&self, info: &RequestInfo) -> Result<Response, ApiError> {
        if info.verb != "get" {
            return Err(ApiError::method_not_allowed());
        }
        check_options(&info.query, &info.name)?;
        let pod = self.nodes.object("pods", &info.namespace, &info.name).await?;
        let container = choose_container(&pod, info.query.get("container").unwrap_or_default())?;
        let node_name = pod["spec"]["nodeName"].as_str().unwrap_or_default();
        if node_name.is_empty() {
            let mut response = exchange::with_type(StatusCode::NO_CONTENT, "text/plain", "");
            response.headers_mut().remove(http::header::CONTENT_TYPE);
            return Ok(response);
        }
        let agent = self.nodes.agent(node_name).await?;
        let mut target = format!("/containerLogs/{}/{}/{container}", info.namespace, info.name);
        let options = options(&info.query);
        if !options.is_empty() {
            target = format!("{target}?{options}");
        }
        let answer = self.nodes.get(&agent, &target).await;
        let answer = answer.map_err(|error| ApiError::generic(error.to_string()))?;
        let status = answer.status();
        if !status.is_success() {
            let text = nodes::read_error(answer).await;
            return Err(ApiError::from_backend(
                status.as_u16(),
                GroupResource::new("", "pods/log"),
                &info.name,
                text.trim_end(),
            ));
        }
        Ok(streamed(answer))
    }
}

/// The agent's output, passed on as it comes.
fn streamed(answer: http::Response<hyper::body::Incoming>) -> Response {
    let mut response = http::Response::new(crate::endpoints::forward::answer(answer).into_body());
    let plain = http::HeaderValue::from_static("text/plain");
    response.headers_mut().insert(http::header::CONTENT_TYPE, plain);
    response
}

fn options(query: &Query) -> String {
    let mut pairs = form_urlencoded::Serializer::new(String::new());
    for name in OPTIONS {
        if let Some(value) = query.get(name) {
            pairs.append_pair(name, value);
        }
    }
    pairs.finish()
}

fn check_options(query: &Query, name: &str) -> Result<(), ApiError> {
    let mut errors = Vec::new();
    let mut at_least = |field: &str, least: i64| {
        let Some(text) = query.get(field).filter(|text| !text.is_empty()) else { return Ok(()) };
        let number: i64 = text.parse().map_err(|_| {
            ApiError::bad_request(format!("strconv.ParseInt: parsing {text:?}: invalid syntax"))
        })?;
        if number < least {
            let detail = if least == 1 {
                "must be greater than 0".to_owned()
            } else {
                "must be greater than or equal to 0".to_owned()
            };
            errors.push(FieldError::invalid(field, &number.into(), &detail));
        }
        Ok::<_, ApiError>(())
    };
    at_least("tailLines", 0)?;
    at_least("limitBytes", 1)?;
    at_least("sinceSeconds", 1)?;
    let given = |field: &str| query.get(field).is_some_and(|value| !value.is_empty());
    if given("sinceSeconds") && given("sinceTime") {
        let detail = "at most one of `sinceTime` or `sinceSeconds` may be specified";
        errors.push(FieldError::forbidden("", detail));
    }
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid("", "PodLogOptions", name, &errors))
}

/// The container that is meant: the named one, or the only one.
pub(crate) fn choose_container(pod: &Value, asked: &str) -> Result<String, ApiError> {
    let names = |list: &str| -> Vec<String> {
        let containers = pod["spec"][list].as_array().into_iter().flatten();
        containers.filter_map(|one| one["name"].as_str().map(str::to_owned)).collect()
    };
    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
    let (own, init) = (names("containers"), names("initContainers"));
    let ephemeral = names("ephemeralContainers");
    if asked.is_empty() {
        if let [one] = own.as_slice() {
            return Ok(one.clone());
        }
        let mut text = format!("a container name must be specified for pod {name}");
        if !own.is_empty() {
            text = format!("{text}, choose one of: [{}]", own.join(" "));
            for (what, list) in [("init", &init), ("ephemeral", &ephemeral)] {
                if !list.is_empty() {
                    text = format!("{text} or one of the {what} containers: [{}]", list.join(" "));
                }
            }
        }
        return Err(ApiError::bad_request(text));
    }
    if [own, init, ephemeral].concat().iter().any(|one| one == asked) {
        return Ok(asked.to_owned());
    }
    Err(ApiError::bad_request(format!("container {asked} is not valid for pod {name}")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn choose(pod: Value, asked: &str) -> String {
        choose_container(&pod, asked).unwrap_or_else(|error| error.to_string())
    }

    #[test]
    fn the_container_is_named_or_the_only_one() {
        let one = json!({"metadata": {"name": "x"}, "spec": {"containers": [{"name": "a"}]}});
        let two = json!({"metadata": {"name": "x"}, "spec": {
            "containers": [{"name": "a"}, {"name": "b"}], "initContainers": [{"name": "i"}]}});
        assert_eq!(choose(one, ""), "a");
        assert_eq!(choose(two.clone(), "i"), "i");
        assert_eq!(
            choose(two.clone(), ""),
            "a container name must be specified for pod x, choose one of: [a b] or one of the init containers: [i]"
        );
        assert_eq!(choose(two, "z"), "container z is not valid for pod x");
    }

    #[test]
    fn options_that_make_no_sense_are_refused() {
        for (query, text) in [
            (
                "tailLines=-1",
                r#"PodLogOptions "p" is invalid: tailLines: Invalid value: -1: must be greater than or equal to 0"#,
            ),
            (
                "limitBytes=0",
                r#"PodLogOptions "p" is invalid: limitBytes: Invalid value: 0: must be greater than 0"#,
            ),
            ("tailLines=x", r#"strconv.ParseInt: parsing "x": invalid syntax"#),
        ] {
            let error = check_options(&Query::parse(query), "p").unwrap_err();
            assert_eq!(error.to_string(), text);
        }
        assert!(check_options(&Query::parse("tailLines=0&sinceSeconds=5"), "p").is_ok());
    }

    #[test]
    fn only_known_options_reach_the_agent() {
        let query = Query::parse(
            "follow=true&container=c&tailLines=5&x=/../&sinceTime=2026-01-01T00:00:00Z",
        );
        assert_eq!(options(&query), "follow=true&sinceTime=2026-01-01T00%3A00%3A00Z&tailLines=5");
    }
}
