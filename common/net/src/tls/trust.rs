//! The root CAs against which a client verifies servers.

use std::sync::{Arc, LazyLock};

use rustls::pki_types::CertificateDer;

use super::{Error, certificates};
use crate::x509::{Authorities, Unusable};

static SYSTEM: LazyLock<Arc<Authorities>> = LazyLock::new(|| Arc::new(load_system()));

const NOT_PEM: &str = "unable to load root certificates: unable to parse bytes as PEM block";

/// Who must have signed a server's certificate.
#[derive(Clone, Copy, Debug)]
pub enum Trust<'a> {
    /// One of the system's CAs, which are read once.
    System,
    /// One of the CAs in this PEM text.
    Bundle(&'a [u8]),
    /// One of the system's CAs as they are now, or of those in this PEM text, which may be empty.
    SystemAnd(&'a [u8]),
    /// No verification: the connection is encrypted but not authenticated.
    Anyone,
}

impl Trust<'_> {
    /// `None` if any certificate will do. The system may have no CAs, which is not an error yet: the
    /// client may be used for plain HTTP only.
    pub(super) fn authorities(self) -> Result<Option<Arc<Authorities>>, Error> {
        let parsed = |pem| certificates(pem).map_err(|_| Error::of(NOT_PEM));
        Ok(Some(match self {
            Self::Anyone => return Ok(None),
            Self::System => Arc::clone(&SYSTEM),
            Self::SystemAnd([]) => Arc::new(load_system()),
            Self::SystemAnd(pem) => extended(load_system(), &parsed(pem)?)?,
            Self::Bundle(pem) => extended(Authorities::default(), &parsed(pem)?)?,
        }))
    }
}

fn load_system() -> Authorities {
    let mut authorities = Authorities::default();
    for certificate in rustls_native_certs::load_native_certs().certs {
        if let Err(why) = authorities.trust(&certificate) {
            tracing::debug!(%why, "ignoring a CA certificate of the system");
        }
    }
    authorities
}

/// Adds the usable certificates of a bundle, of which there must be one.
pub(super) fn extended(
    mut authorities: Authorities,
    bundle: &[CertificateDer<'_>],
) -> Result<Arc<Authorities>, Error> {
    let unusable: Vec<_> = bundle.iter().filter_map(|it| authorities.trust(it).err()).collect();
    if unusable.len() < bundle.len() {
        return Ok(Arc::new(authorities));
    }
    Err(match unusable.first() {
        Some(Unusable::Unsupported(why)) => Error::of(why),
        _ => Error::of(NOT_PEM),
    })
}
