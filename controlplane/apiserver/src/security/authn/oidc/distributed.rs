//! Groups that a token only points to (OpenID Connect Core 1.0, section 5.6.2).
//!
//! The pointer is followed only after the token's signature has been verified.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::HeaderValue;
use kijabi_pki::jws::Token;
use serde::Deserialize;
use serde_json::Value;

use super::Authenticator;
use super::file::Issuer;
use super::keys::{Keys, TIMEOUT};
use crate::backend::outbound::{Destination, OutboundError};

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("_claim_names or _claim_sources: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("the source {0:?} is missing in _claim_sources")]
    NoSource(String),
    #[error("access_token: {0}")]
    AccessToken(#[from] http::header::InvalidHeaderValue),
    #[error("{0}")]
    Unreachable(OutboundError),
    #[error("verify distributed claim token: {0}")]
    Rejected(String),
    #[error("the endpoint did not return a JWT with the claim")]
    NoClaim,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Source {
    /// Empty for an aggregated claim, which Kubernetes ignores.
    endpoint: String,
    access_token: String,
}

impl Authenticator {
    pub(super) async fn distributed_groups(&self, claims: &Value) -> Result<Option<Value>, Error> {
        let Some(source) = source_of(claims, &self.groups_claim)? else { return Ok(None) };
        let bearer = Some(source.access_token).filter(|it| !it.is_empty());
        let bearer = bearer.map(|it| HeaderValue::try_from(format!("Bearer {it}"))).transpose()?;
        let endpoint = Destination::from_url(&source.endpoint, &self.issuer.certificate_authority);
        let endpoint = endpoint.map_err(Error::Unreachable)?.authorized(bearer);
        let answer = endpoint.get(&*self.objects, TIMEOUT).await.map_err(Error::Unreachable)?;
        let text = String::from_utf8_lossy(&answer);
        let token = Token::parse(text.trim()).ok_or(Error::NoClaim)?;
        let url = token.claims().and_then(|it| it["iss"].as_str().map(str::to_owned));
        let keys = self.keys_of(url.ok_or(Error::NoClaim)?)?;
        let verified = self.verify(&token, &keys).await.map_err(Error::Rejected)?;
        verified.get(&self.groups_claim).cloned().map(Some).ok_or(Error::NoClaim)
    }

    fn keys_of(&self, url: String) -> Result<Arc<Keys>, Error> {
        if url == self.issuer.url {
            return Ok(self.keys.clone());
        }
        let certificate_authority = self.issuer.certificate_authority.clone();
        let other = Issuer { url, certificate_authority, ..Issuer::default() };
        Keys::new(&other, self.objects.clone())
            .map(Arc::new)
            .map_err(|why| Error::Rejected(why.to_string()))
    }
}

fn source_of(claims: &Value, claim: &str) -> Result<Option<Source>, Error> {
    if claim.is_empty() || claims.get(claim).is_some() || claims["_claim_names"].is_null() {
        return Ok(None);
    }
    let mut names = BTreeMap::<String, String>::deserialize(&claims["_claim_names"])?;
    let mut sources = BTreeMap::<String, Source>::deserialize(&claims["_claim_sources"])?;
    let Some(name) = names.remove(claim) else { return Ok(None) };
    let source = sources.remove(&name).ok_or(Error::NoSource(name))?;
    Ok(Some(source).filter(|it| !it.endpoint.is_empty()))
}
