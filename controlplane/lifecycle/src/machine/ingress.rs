//! The ingress controller's ports, as written in flags and settings.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// HTTP and HTTPS; 0 disables one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct IngressPorts(pub u16, pub u16);

/// Turns the ingress controller off.
const NONE: &str = "none";

impl IngressPorts {
    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes fields like this")]
    pub(crate) fn are_usual(&self) -> bool {
        *self == Self::default()
    }
}

impl Default for IngressPorts {
    fn default() -> Self {
        Self(80, 443)
    }
}

impl fmt::Display for IngressPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self(0, 0) { f.write_str(NONE) } else { write!(f, "{},{}", self.0, self.1) }
    }
}

impl FromStr for IngressPorts {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == NONE {
            return Ok(Self(0, 0));
        }
        let ports = text.split_once(',').and_then(|(http, https)| {
            Some(Self(http.trim().parse().ok()?, https.trim().parse().ok()?))
        });
        ports.ok_or_else(|| format!("{text:?} is neither two ports, such as 80,443, nor {NONE}"))
    }
}

impl TryFrom<String> for IngressPorts {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<IngressPorts> for String {
    fn from(ports: IngressPorts) -> Self {
        ports.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_read_as_they_are_written() {
        for (text, ports) in [("80,443", IngressPorts(80, 443)), ("none", IngressPorts(0, 0))] {
            assert_eq!((text.parse(), ports.to_string().as_str()), (Ok(ports), text));
        }
        assert_eq!("0, 8443".parse(), Ok(IngressPorts(0, 8443)));
        for bad in ["", "80", "80,x", "80,443,1", "99999,1"] {
            assert!(bad.parse::<IngressPorts>().is_err(), "{bad}");
        }
    }
}
