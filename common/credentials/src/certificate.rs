//! Validates PEM certificate chains, as issued through the certificates API.

use jiff::Timestamp;
use x509_parser::pem::Pem;

const LABEL: &str = "CERTIFICATE";

/// Why a text is not a certificate chain.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    /// It has a PEM block of another type.
    #[error("only CERTIFICATE PEM blocks are allowed, found {0:?}")]
    Other(String),
    /// A block does not parse as a certificate.
    #[error("x509: malformed certificate")]
    Malformed,
    /// It has no PEM block.
    #[error("must contain at least one CERTIFICATE PEM block")]
    Empty,
}

/// Checks that `pem` contains only certificates, and returns the expiry of the first.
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
