//! The extensions that apply to a whole chain: names, name constraints and policies.
//!
//! They are read from their DER here, because x509-parser skips a list of constraints that it
//! cannot parse, which would lift them.

use std::collections::BTreeSet;

use webpki::Error as PkiError;
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::certificate::X509Certificate;

/// The tags of the forms of GeneralName that Go knows.
pub(super) const EMAIL: u8 = 0x81;
pub(super) const DNS: u8 = 0x82;
pub(super) const URI: u8 = 0x86;
pub(super) const ADDRESS: u8 = 0x87;
const INTEGER: u8 = 0x02;
const OID: u8 = 0x06;
const SEQUENCE: u8 = 0x30;

/// A GeneralName's tag and content.
pub(super) type Name = (u8, Vec<u8>);

#[derive(Debug, Default)]
pub(super) struct Extensions {
    pub(super) names: Vec<Name>,
    pub(super) is_constrained: bool,
    pub(super) permitted: Vec<Name>,
    pub(super) excluded: Vec<Name>,
    pub(super) policies: BTreeSet<Vec<u8>>,
    /// From a policy of the issuer to one of the subject.
    pub(super) mappings: Vec<(Vec<u8>, Vec<u8>)>,
    pub(super) require_explicit_policy: Option<usize>,
    pub(super) inhibit_mapping: Option<usize>,
    pub(super) inhibit_any_policy: Option<usize>,
    pub(super) is_self_issued: bool,
}

impl Extensions {
    /// Refuses extensions that are repeated, malformed, or critical and not understood.
    pub(super) fn of(certificate: &X509Certificate<'_>) -> Result<Self, PkiError> {
        let is_self_issued = certificate.subject().as_raw() == certificate.issuer().as_raw();
        let (mut all, mut seen) = (Self { is_self_issued, ..Self::default() }, BTreeSet::new());
        for extension in certificate.extensions() {
            let is_understood = match extension.oid.as_bytes() {
                id if !seen.insert(id) => None,
                // Key usage, basic constraints and extended key usage.
                [0x55, 0x1d, 15 | 19 | 37] => {
                    extension.parsed_extension().error().is_none().then_some(true)
                }
                [0x55, 0x1d, number] => all.read(*number, extension.value),
                _ => Some(false),
            };
            if !is_understood.ok_or(PkiError::ExtensionValueInvalid)? && extension.critical {
                return Err(PkiError::UnsupportedCriticalExtension);
            }
        }
        Ok(all)
    }

    /// Reads the extension 2.5.29.`number`. Returns whether it is understood; `None` if malformed.
    fn read(&mut self, number: u8, der: &[u8]) -> Option<bool> {
        let items = || elements(first(der, SEQUENCE)?);
        match number {
            17 => return self.read_names(&items()?),
            30 => return self.read_constraints(&items()?),
            // CRL distribution points.
            31 => {}
            32 => {
                for (_, policy) in items()? {
                    self.policies.insert(first(policy, OID)?.to_vec()).then_some(())?;
                }
            }
            33 => {
                for (_, pair) in items()? {
                    let [(OID, from), (OID, to)] = elements(pair)?[..] else { return None };
                    self.mappings.push((from.to_vec(), to.to_vec()));
                }
            }
            36 => {
                for item in items()? {
                    match item {
                        (0x80, skipped) => self.require_explicit_policy = Some(count(skipped)?),
                        (0x81, skipped) => self.inhibit_mapping = Some(count(skipped)?),
                        _ => return None,
                    }
                }
            }
            54 => self.inhibit_any_policy = Some(count(first(der, INTEGER)?)?),
            _ => return Some(false),
        }
        Some(true)
    }

    fn read_names(&mut self, names: &[(u8, &[u8])]) -> Option<bool> {
        for &(form, name) in names {
            let is_valid = match form {
                ADDRESS => matches!(name.len(), 4 | 16),
                EMAIL | DNS | URI => name.is_ascii(),
                _ => continue,
            };
            self.names.push(is_valid.then(|| (form, name.to_vec()))?);
        }
        Some(!self.names.is_empty())
    }

    fn read_constraints(&mut self, lists: &[(u8, &[u8])]) -> Option<bool> {
        let mut is_understood = true;
        for &(tag, subtrees) in lists {
            let list = match tag {
                0xa0 => &mut self.permitted,
                0xa1 => &mut self.excluded,
                _ => return None,
            };
            for (_, subtree) in elements(subtrees)? {
                self.is_constrained = true;
                let (form, base) = *elements(subtree)?.first()?;
                let is_valid = match form {
                    ADDRESS => matches!(base.len(), 8 | 32),
                    EMAIL | DNS | URI => is_domain(base.strip_prefix(b".").unwrap_or(base)),
                    _ => {
                        is_understood = false;
                        continue;
                    }
                };
                list.push(is_valid.then(|| (form, base.to_vec()))?);
            }
        }
        self.is_constrained.then_some(is_understood)
    }
}

/// Whether a name can be compared label by label.
pub(super) fn is_domain(name: &[u8]) -> bool {
    let is_label = |it: &[u8]| !it.is_empty() && it.iter().all(u8::is_ascii_graphic);
    name.is_empty() || name.split(|it| *it == b'.').all(is_label)
}

/// The tags and contents of consecutive DER values.
fn elements(mut der: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    let mut all = Vec::new();
    while let Some(tag) = der.first() {
        let (rest, value) = Any::from_der(der).ok()?;
        all.push((*tag, value.data));
        der = rest;
    }
    Some(all)
}

fn first(der: &[u8], tag: u8) -> Option<&[u8]> {
    elements(der)?.first().filter(|it| it.0 == tag).map(|it| it.1)
}

fn count(digits: &[u8]) -> Option<usize> {
    digits.iter().try_fold(0_usize, |sum, it| sum.checked_mul(256)?.checked_add((*it).into()))
}
