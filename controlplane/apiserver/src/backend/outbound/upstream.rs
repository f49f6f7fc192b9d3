//! Resolves a URL or a Service reference to addresses. A Service's endpoints are rotated randomly
//! to spread the calls.

use std::net::{IpAddr, SocketAddr};

use http::Uri;
use kijabi_common::rng;
use rustls::pki_types::ServerName;
use serde_json::Value;

use super::OutboundError;
use crate::backend::objects::{ObjectAt, Objects};

const PORT: u16 = 443;

/// Where a server is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Upstream {
    /// The endpoints of a Service.
    Service { namespace: String, name: String, port: u16 },
    /// A machine by its name or address.
    Host {
        /// Host and port as the URL has them.
        authority: String,
        /// The host, without the brackets of an IPv6 address.
        host: String,
        port: u16,
    },
}

impl Upstream {
    /// The location and path in a `clientConfig`.
    pub(crate) fn of(config: &Value) -> Result<(Self, String), OutboundError> {
        let service = &config["service"];
        if service.is_object() {
            let upstream = Self::service(service)?;
            return Ok((upstream, cleaned(service["path"].as_str().unwrap_or_default())));
        }
        let Some(url) = config["url"].as_str() else {
            return Err(OutboundError::NoTarget);
        };
        let (upstream, target) = Self::from_url(url)?;
        Ok((upstream, cleaned(target.split('?').next().unwrap_or_default())))
    }

    /// A URL's location, and its unmodified path and query.
    pub(crate) fn from_url(url: &str) -> Result<(Self, String), OutboundError> {
        let uri: Uri = url.parse().map_err(OutboundError::Url)?;
        let authority = uri.authority().ok_or(OutboundError::NoHost)?;
        let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
        let port = authority.port_u16().unwrap_or(PORT);
        let upstream = Self::Host { authority: authority.to_string(), host, port };
        let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        Ok((upstream, format!("{}{query}", uri.path())))
    }

    /// Parses a `ServiceReference`.
    pub(crate) fn service(reference: &Value) -> Result<Self, OutboundError> {
        let text = |field: &str| reference[field].as_str().unwrap_or_default().to_owned();
        let port = reference["port"].as_u64().unwrap_or_else(|| PORT.into());
        let port = u16::try_from(port).map_err(|_| OutboundError::Port(port))?;
        Ok(Self::Service { namespace: text("namespace"), name: text("name"), port })
    }

    /// Host and port as a URL has them.
    pub(crate) fn authority(&self) -> String {
        match self {
            Self::Service { namespace, name, port } => format!("{name}.{namespace}.svc:{port}"),
            Self::Host { authority, .. } => authority.clone(),
        }
    }

    /// The name that the server's certificate must have.
    pub(super) fn server_name(&self) -> Result<ServerName<'static>, OutboundError> {
        let name = match self {
            Self::Service { namespace, name, .. } => format!("{name}.{namespace}.svc"),
            Self::Host { host, .. } => host.clone(),
        };
        ServerName::try_from(name.clone()).map_err(|_| OutboundError::ServerName(name))
    }

    /// The server's current addresses.
    pub(crate) async fn addresses(
        &self,
        objects: &dyn Objects,
    ) -> Result<Vec<SocketAddr>, OutboundError> {
        match self {
            Self::Service { namespace, name, port } => {
                endpoints(objects, namespace, name, *port).await
            }
            Self::Host { host, port, .. } => look_up(host, *port).await,
        }
    }
}

/// The path without empty and dot segments, as client-go sends it.
fn cleaned(path: &str) -> String {
    let mut kept = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => kept.truncate(kept.len().saturating_sub(1)),
            segment => kept.push(segment),
        }
    }
    format!("/{}", kept.join("/"))
}

async fn look_up(host: &str, port: u16) -> Result<Vec<SocketAddr>, OutboundError> {
    let found = tokio::net::lookup_host((host, port)).await;
    let failed = |error| OutboundError::Dns(host.into(), error);
    let found: Vec<_> = found.map_err(failed)?.collect();
    if found.is_empty() { Err(failed(std::io::Error::other("no such host"))) } else { Ok(found) }
}

async fn endpoints(
    objects: &dyn Objects,
    namespace: &str,
    name: &str,
    port: u16,
) -> Result<Vec<SocketAddr>, OutboundError> {
    let at = |plural| ObjectAt { group: "", plural, namespace, name };
    let service = objects.get(at("services")).await?;
    let service = service.ok_or_else(|| OutboundError::NoService(name.into()))?;
    if service["spec"]["type"] == "ExternalName" {
        return look_up(service["spec"]["externalName"].as_str().unwrap_or_default(), port).await;
    }
    let mut ports = service["spec"]["ports"].as_array().into_iter().flatten();
    let found = ports.find(|one| one["port"] == port);
    let found = found.ok_or_else(|| OutboundError::NoServicePort(port, name.into()))?;
    let mut all = ready(objects, namespace, name, &found["name"]).await.unwrap_or_default();
    if all.is_empty() {
        return Err(OutboundError::NoEndpoints(name.into()));
    }
    let first = rng::below(all.len() as u64) as usize;
    all.rotate_left(first);
    Ok(all)
}

/// The ready addresses of a Service port, or `None` if the Service has neither EndpointSlices nor
/// Endpoints.
pub(crate) async fn ready(
    objects: &dyn Objects,
    namespace: &str,
    service: &str,
    port_name: &Value,
) -> Option<Vec<SocketAddr>> {
    let slices = objects.slices_of(namespace, service).await.unwrap_or_default();
    let of_slices: Vec<SocketAddr> =
        slices.iter().flat_map(|slice| of_slice(slice, port_name)).collect();
    if !of_slices.is_empty() {
        return Some(of_slices);
    }
    // Manually managed Endpoints may not have been mirrored to a slice yet.
    let at = ObjectAt { group: "", plural: "endpoints", namespace, name: service };
    let endpoints = objects.get(at).await.ok().flatten();
    if slices.is_empty() && endpoints.is_none() {
        return None;
    }
    Some(endpoints.map(|one| addresses(&one, port_name)).unwrap_or_default())
}

/// The number of the named port. A sole port's name may be absent or empty.
fn number_of(ports: &Value, port_name: &Value) -> Option<u16> {
    let name = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut ports = ports.as_array()?.iter();
    let port = ports.find(|one| name(&one["name"]) == name(port_name))?;
    u16::try_from(port["port"].as_u64()?).ok()
}

fn of_slice(slice: &Value, port_name: &Value) -> Vec<SocketAddr> {
    let Some(port) = number_of(&slice["ports"], port_name) else { return Vec::new() };
    let all = slice["endpoints"].as_array().into_iter().flatten();
    // An absent condition means ready.
    let ready = all.filter(|one| one["conditions"]["ready"] != false);
    let ips = ready.filter_map(|one| one["addresses"][0].as_str()?.parse::<IpAddr>().ok());
    ips.map(|ip| SocketAddr::new(ip, port)).collect()
}

/// The ready addresses of an Endpoints object that have the named port.
fn addresses(endpoints: &Value, port_name: &Value) -> Vec<SocketAddr> {
    let mut all = Vec::new();
    for subset in endpoints["subsets"].as_array().into_iter().flatten() {
        let Some(port) = number_of(&subset["ports"], port_name) else { continue };
        let ips = subset["addresses"].as_array().into_iter().flatten();
        let ips = ips.filter_map(|one| one["ip"].as_str()?.parse::<IpAddr>().ok());
        all.extend(ips.map(|ip| SocketAddr::new(ip, port)));
    }
    all
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::backend::objects::fixture::Fixture;

    #[tokio::test]
    async fn a_service_is_its_ready_endpoints() {
        let objects = Fixture::new(vec![
            json!({"kind": "services", "metadata": {"namespace": "g", "name": "s"},
                "spec": {"ports": [{"name": "https", "port": 443}, {"name": "other", "port": 80}]}}),
            json!({"kind": "endpoints", "metadata": {"namespace": "g", "name": "s"}, "subsets": [{
                "addresses": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}],
                "notReadyAddresses": [{"ip": "10.0.0.3"}],
                "ports": [{"name": "https", "port": 8443}]}]}),
            json!({"kind": "services", "metadata": {"namespace": "g", "name": "by-hand"},
                "spec": {"ports": [{"port": 443}]}}),
            json!({"kind": "endpointslices", "metadata": {"namespace": "g", "name": "by-hand-1",
                "labels": {"kubernetes.io/service-name": "by-hand"}}, "ports": [{"port": 8444}],
                "endpoints": [{"addresses": ["10.0.0.4"]},
                    {"addresses": ["10.0.0.5"], "conditions": {"ready": false}}]}),
        ]);
        let ask = async |name: &str, port: u16| {
            let reference = json!({"namespace": "g", "name": name, "port": port});
            let mut found = Upstream::service(&reference).unwrap().addresses(&objects).await?;
            found.sort_unstable();
            Ok::<_, OutboundError>(found)
        };
        let wanted = ["10.0.0.1:8443".parse().unwrap(), "10.0.0.2:8443".parse().unwrap()];
        assert_eq!(ask("s", 443).await.unwrap(), wanted);
        assert_eq!(ask("by-hand", 443).await.unwrap(), ["10.0.0.4:8444".parse().unwrap()]);
        for (name, port, text) in [
            ("x", 443, r#"service "x" not found"#),
            ("s", 1, r#"no service port 1 found for service "s""#),
            ("s", 80, r#"no endpoints available for service "s""#),
        ] {
            assert_eq!(ask(name, port).await.unwrap_err().to_string(), text);
        }
    }

    #[test]
    fn a_url_has_a_host_a_port_and_a_path() {
        let of = |url: &str| Upstream::of(&json!({ "url": url })).unwrap();
        let (upstream, path) = of("https://[::1]:8443/a/b");
        assert_eq!((upstream.authority().as_str(), path.as_str()), ("[::1]:8443", "/a/b"));
        assert!(upstream.server_name().is_ok());
        let (upstream, path) = of("https://a.example");
        assert_eq!((upstream.authority().as_str(), path.as_str()), ("a.example", "/"));
        for (given, sent) in [("//check", "/check"), ("/a//b/", "/a/b"), ("/a/../b", "/b")] {
            assert_eq!(of(&format!("https://a.example{given}")).1, sent);
            let service = json!({"service": {"namespace": "g", "name": "s", "path": given}});
            assert_eq!(Upstream::of(&service).unwrap().1, sent);
        }
        assert_eq!(
            Upstream::from_url("https://a.example/keys/?appid=42").unwrap().1,
            "/keys/?appid=42"
        );
    }
}
