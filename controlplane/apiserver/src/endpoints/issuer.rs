//! OIDC discovery and the JWKS of service account tokens. The document's issuer must equal the
//! tokens' `iss` claim exactly.

use http::StatusCode;
use http::header::{CACHE_CONTROL, HeaderValue};
use serde_json::{Value, json};

use crate::base::exchange::{self, Response};
use crate::security::authn::jwt::TokenKeys;

const CONFIGURATION: &str = "/.well-known/openid-configuration";
const KEYS: &str = "/openid/v1/jwks";
/// The cluster's CAs as this server's files have them. Unlike a ConfigMap, no request changes them.
pub(crate) const CA_PATH: &str = "/kijabi/ca.crt";

/// The issuer's discovery documents.
#[derive(Clone, Debug)]
pub(crate) struct Issuer {
    configuration: Value,
    keys: Value,
    ca_pem: Option<String>,
}

impl Issuer {
    /// The documents of an issuer whose keys others find at `server` (`https://host:port`).
    pub(crate) fn new(issuer: &str, server: &str, keys: &TokenKeys) -> Self {
        let configuration = json!({
            "issuer": issuer,
            "jwks_uri": format!("{server}{KEYS}"),
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": keys.algorithms(),
        });
        Self { configuration, keys: json!({"keys": keys.jwks()}), ca_pem: None }
    }

    /// Also serves the CA bundle at [`CA_PATH`].
    pub(crate) fn with_ca(self, ca_pem: &str) -> Self {
        Self { ca_pem: Some(ca_pem.to_owned()), ..self }
    }

    /// The document at `path`, if there is one.
    pub(crate) fn answer(&self, path: &str) -> Option<Response> {
        let mut response = match path {
            CONFIGURATION => exchange::json(StatusCode::OK, &self.configuration),
            KEYS => exchange::with_type(
                StatusCode::OK,
                "application/jwk-set+json",
                self.keys.to_string(),
            ),
            CA_PATH => return Some(exchange::text(StatusCode::OK, self.ca_pem.clone()?)),
            _ => return None,
        };
        let hour = HeaderValue::from_static("public, max-age=3600");
        response.headers_mut().insert(CACHE_CONTROL, hour);
        Some(response)
    }
}
