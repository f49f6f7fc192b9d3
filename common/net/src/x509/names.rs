//! Subject alternative names: the hosts that they cover, and the name constraints of CAs.

use std::net::IpAddr;

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, ServerName};
use webpki::Error as PkiError;

use super::extensions::{ADDRESS, DNS, EMAIL, Extensions, Name, URI, is_domain};

/// Names of one certificate times constraints of one CA.
const COMPARISONS_MAX: usize = 250_000;

/// Checks that a certificate is for this host. Its common name does not count.
pub fn check_host(
    certificate: &CertificateDer<'_>,
    host: &ServerName<'_>,
) -> Result<(), CertificateError> {
    let parsed = x509_parser::parse_x509_certificate(certificate).ok();
    let extensions = parsed.and_then(|(_, it)| Extensions::of(&it).ok());
    let names = extensions.ok_or(CertificateError::BadEncoding)?.names;
    let covers = |(form, name): &Name| match (*form, host) {
        (ADDRESS, ServerName::IpAddress(host)) => {
            address(name) == Some(IpAddr::from(*host).to_canonical())
        }
        (DNS, ServerName::DnsName(host)) => {
            // rustls drops a host's final dot, so a name with one covers both spellings.
            let host = host.as_ref().as_bytes();
            match name.strip_prefix(b"*.") {
                Some(domain) => parent(host).is_some_and(|it| it.eq_ignore_ascii_case(domain)),
                None => name.strip_suffix(b".").unwrap_or(name).eq_ignore_ascii_case(host),
            }
        }
        _ => false,
    };
    if names.iter().any(covers) {
        return Ok(());
    }
    let presented = names.iter().filter_map(|(form, name)| match *form {
        ADDRESS => Some(format!("IpAddress({})", address(name)?)),
        DNS => Some(format!("DnsName({:?})", String::from_utf8_lossy(name))),
        _ => None,
    });
    Err(CertificateError::NotValidForNameContext {
        expected: host.to_owned(),
        presented: presented.collect(),
    })
}

/// Checks the constraints of each CA on all certificates below it. The leaf comes first.
pub(super) fn check_constraints(chain: &[&Extensions]) -> Result<(), PkiError> {
    for (level, ca) in chain.iter().enumerate().filter(|it| it.1.is_constrained) {
        for below in &chain[..level] {
            if below.names.len() * (ca.permitted.len() + ca.excluded.len()) > COMPARISONS_MAX {
                return Err(PkiError::MaximumNameConstraintComparisonsExceeded);
            }
            if !below.names.iter().all(|name| allows(ca, name)) {
                return Err(PkiError::NameConstraintViolation);
            }
        }
    }
    Ok(())
}

fn allows(ca: &Extensions, (form, name): &Name) -> bool {
    let host = match *form {
        EMAIL => mailbox(name).map(|it| it.1),
        URI => uri_host(name),
        _ => Some(&name[..]),
    };
    let Some(host) = host.filter(|it| *form == ADDRESS || is_domain(it)) else { return false };
    let is_within = |(_, base): &Name| match (*form, mailbox(base)) {
        (ADDRESS, _) => {
            let (network, mask) = base.split_at(base.len() / 2);
            network.len() == host.len()
                && host.iter().zip(network).zip(mask).all(|((a, b), mask)| a & mask == b & mask)
        }
        (EMAIL, Some((user, domain))) => {
            mailbox(name).is_some_and(|it| it.0 == user) && host.eq_ignore_ascii_case(domain)
        }
        _ => is_in_domain(host, base),
    };
    // A wildcard must not stand for an excluded host either.
    let is_covered = |(_, base): &Name| {
        let parents = parent(host).zip(parent(base));
        *form != ADDRESS
            && host.starts_with(b"*")
            && parents.is_some_and(|(a, b)| a.eq_ignore_ascii_case(b))
    };
    let mut permitted = ca.permitted.iter().filter(|it| it.0 == *form).peekable();
    (permitted.peek().is_none() || permitted.any(is_within))
        && !ca.excluded.iter().any(|it| it.0 == *form && (is_within(it) || is_covered(it)))
}

/// A domain with a leading dot has only the names below it.
fn is_in_domain(host: &[u8], domain: &[u8]) -> bool {
    let (head, tail) = host.split_at(host.len().saturating_sub(domain.len()));
    let is_at_label = head.is_empty() || head.ends_with(b".") || domain.starts_with(b".");
    domain.is_empty() || (is_at_label && tail.eq_ignore_ascii_case(domain))
}

fn parent(name: &[u8]) -> Option<&[u8]> {
    name.splitn(2, |it| *it == b'.').nth(1)
}

/// The user and the domain. A quoted user has several spellings, and is not compared.
fn mailbox(name: &[u8]) -> Option<(&[u8], &[u8])> {
    let (user, domain) = std::str::from_utf8(name).ok()?.split_once('@')?;
    (!user.is_empty() && !user.contains(['"', '\\']))
        .then_some((user.as_bytes(), domain.as_bytes()))
}

/// `None` unless the host is a name.
fn uri_host(uri: &[u8]) -> Option<&[u8]> {
    let rest = std::str::from_utf8(uri).ok()?.split_once(':')?.1.strip_prefix("//")?;
    let host = rest.split(['/', '?', '#']).next()?.rsplit('@').next()?.split(':').next()?;
    let is_name = !host.is_empty() && !host.contains(['[', '%']) && host.parse::<IpAddr>().is_err();
    is_name.then_some(host.as_bytes())
}

fn address(octets: &[u8]) -> Option<IpAddr> {
    let short = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    short.or_else(|_| <[u8; 16]>::try_from(octets).map(|it| IpAddr::from(it).to_canonical())).ok()
}
