//! Where an Ingress rule sends requests: a Service port, and the protocol to use.

use std::fmt;

use k8s_openapi::api::networking::v1::IngressBackend;
use kijabi_client::Key;

/// A service and its port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Target {
    pub(crate) service: Key,
    pub(crate) port: Port,
}

/// A port of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Port {
    Name(String),
    Number(i32),
}

/// The protocol used to a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Protocol {
    pub(crate) is_tls: bool,
    pub(crate) is_http2: bool,
}

impl Target {
    pub(crate) fn of(namespace: &str, backend: &IngressBackend) -> Option<Self> {
        let service = backend.service.as_ref()?;
        let port = service.port.as_ref()?;
        let name = port.name.clone().filter(|name| !name.is_empty()).map(Port::Name);
        let port = name.or_else(|| port.number.map(Port::Number))?;
        Some(Self { service: Key::new(namespace, &service.name), port })
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => f.write_str(name),
            Self::Number(number) => write!(f, "{number}"),
        }
    }
}
