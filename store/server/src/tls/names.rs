//! The names in a certificate: whom it is for.
//!
//! Owns: reading them, and Go's words for one that is for somebody else. Must not know: who asks.

use std::fmt::Write as _;
use std::net::IpAddr;

use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer as _;

/// More names than this are counted, not listed.
const LISTED_MAX: usize = 100;

/// What a certificate says of its holder.
#[derive(Debug, Default)]
pub(super) struct Names {
    pub(super) addresses: Vec<IpAddr>,
    pub(super) hosts: Vec<String>,
    /// The last common name, which is the one that Go takes.
    pub(super) common_name: Option<String>,
}

// === impl Names ===

impl Names {
    /// `None` if it is no certificate.
    pub(super) fn of(certificate: &[u8]) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        let mut names = Self::default();
        let alternatives = parsed.subject_alternative_name().ok().flatten();
        for name in alternatives.iter().flat_map(|found| &found.value.general_names) {
            match name {
                GeneralName::IPAddress(bytes) => names.addresses.extend(address(bytes)),
                GeneralName::DNSName(name) => names.hosts.push((*name).to_owned()),
                _ => {}
            }
        }
        let common_name = parsed.subject().iter_common_name().last();
        names.common_name = common_name.and_then(|name| name.as_str().ok()).map(str::to_owned);
        Some(names)
    }

    /// Go's words for a certificate that is not for this address.
    pub(super) fn not_for_address(&self, wanted: IpAddr) -> String {
        if self.addresses.is_empty() {
            return format!(
                "x509: cannot validate certificate for {wanted} because it doesn't contain any IP SANs"
            );
        }
        let addresses: Vec<String> = self.addresses.iter().map(IpAddr::to_string).collect();
        not_valid(&addresses, "IP SANs", &wanted.to_string())
    }

    /// Go's words for a certificate that is not for this host.
    pub(super) fn not_for_host(&self, wanted: &str) -> String {
        let has_none = self.hosts.is_empty() && self.addresses.is_empty();
        if has_none && self.common_name.as_deref().is_some_and(|name| name == wanted) {
            return "x509: certificate relies on legacy Common Name field, use SANs instead".into();
        }
        if self.hosts.is_empty() {
            return format!(
                "x509: certificate is not valid for any names, but wanted to match {wanted}"
            );
        }
        not_valid(&self.hosts, "names", wanted)
    }
}

fn not_valid(names: &[String], kind: &str, wanted: &str) -> String {
    let mut text = String::from("x509: certificate is valid for ");
    // Writing to a string cannot fail.
    let _ = if names.len() >= LISTED_MAX {
        write!(text, "{} {kind}, but none matched {wanted}", names.len())
    } else {
        write!(text, "{}, not {wanted}", names.join(", "))
    };
    text
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(four) = <[u8; 4]>::try_from(bytes) {
        return Some(four.into());
    }
    <[u8; 16]>::try_from(bytes).ok().map(|sixteen| IpAddr::from(sixteen).to_canonical())
}
