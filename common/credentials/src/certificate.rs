//! Certificates in PEM, as the API hands them out.
//!
//! Owns: whether a text is a chain of certificates, and when its first one ends.

use jiff::Timestamp;
use x509_parser::pem::Pem;

/// The label of a certificate in PEM.
const LABEL: &str = "CERTIFICATE";

/// Why a text is no chain of certificates.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    /// There is something else in it.
    #[error("only CERTIFICATE PEM blocks are allowed, found {0:?}")]
    Other(String),
    /// What is in a block is no certificate.
    #[error("x509: malformed certificate")]
    Malformed,
    /// There is nothing in it.
    #[error("must contain at least one CERTIFICATE PEM block")]
    Empty,
}

/// Checks that `pem` holds certificates and nothing else, and says when the first one ends.
pub fn end_of_chain(pem: &[u8]) -> Result<Timestamp, ChainError> {
    let mut end = None;
    for block in Pem::iter_from_buffer(pem).map_while(Result::ok) {
        if block.label != LABEL {
            return Err(ChainError::Other(block.label));
        }
        let certificate = block.parse_x509().map_err(|_| ChainError::Malformed)?;
        let seconds = certificate.validity().not_after.timestamp();
        end = end.or(Some(Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX)));
    }
    end.ok_or(ChainError::Empty)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn a_chain_ends_with_its_first_certificate() {
        let key = KeyPair::generate().unwrap();
        let until = |year| {
            let mut params = CertificateParams::default();
            params.not_after = date_time_ymd(year, 1, 1);
            params.self_signed(&key).unwrap().pem()
        };
        let chain = format!("{}{}", until(2030), until(2040));
        let end = end_of_chain(chain.as_bytes()).unwrap();
        assert_eq!(end.to_string(), "2030-01-01T00:00:00Z");
        let other = key.serialize_pem();
        assert_eq!(
            end_of_chain(other.as_bytes()).unwrap_err().to_string(),
            r#"only CERTIFICATE PEM blocks are allowed, found "PRIVATE KEY""#
        );
        assert_eq!(end_of_chain(b"x"), Err(ChainError::Empty));
    }
}
