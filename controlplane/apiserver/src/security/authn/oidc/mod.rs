//! OIDC authentication. A token is verified only if its `iss` claim names a configured issuer.

mod claims;
mod distributed;
pub(crate) mod file;
mod keys;

use std::sync::Arc;

use kijabi_common::clock;
use kijabi_pki::jws::Token;
use serde_json::Value;

use self::claims::Mapping;
use self::file::{Issuer, Jwt};
use self::keys::Keys;
use crate::backend::objects::Objects;
use crate::base::user::User;

const TOKEN_BYTES_MAX: usize = 64 * 1024;
/// The clock skew that is allowed for `nbf`.
const LEEWAY_SECONDS: i64 = 300;

/// One issuer.
pub(crate) struct Authenticator {
    issuer: Issuer,
    mapping: Mapping,
    keys: Arc<Keys>,
    algorithms: Vec<String>,
    /// Empty if groups come from an expression, or there are none.
    groups_claim: String,
    objects: Arc<dyn Objects>,
}

impl Authenticator {
    /// Validates and compiles `settings`.
    pub(crate) fn new(
        settings: Jwt,
        algorithms: Vec<String>,
        objects: Arc<dyn Objects>,
    ) -> Result<Self, String> {
        settings.issuer.check()?;
        let mapping = Mapping::new(&settings)?;
        let keys =
            Arc::new(Keys::new(&settings.issuer, objects.clone()).map_err(|why| why.to_string())?);
        let groups_claim = settings.claim_mappings.groups.claim;
        Ok(Self { issuer: settings.issuer, mapping, keys, algorithms, groups_claim, objects })
    }

    pub(crate) fn keys(&self) -> &Arc<Keys> {
        &self.keys
    }

    /// Whether the token's unverified `iss` claim names this issuer.
    pub(crate) fn is_issuer_of(&self, token: &str) -> bool {
        let token = (token.len() <= TOKEN_BYTES_MAX).then_some(token).and_then(Token::parse);
        token
            .and_then(|token| token.claims())
            .is_some_and(|claims| claims["iss"] == self.issuer.url.as_str())
    }

    /// Verifies a token and returns its user.
    pub(crate) async fn authenticate(&self, token: &str) -> Result<User, String> {
        let token = Token::parse(token).ok_or("oidc: malformed jwt")?;
        let mut claims = self.verify(&token, &self.keys).await?;
        // Boxed, or every request's future would have room for a TLS handshake.
        let groups = Box::pin(self.distributed_groups(&claims)).await;
        let failed = |why| format!("oidc: could not expand distributed claims: {why}");
        if let Some(groups) = groups.map_err(failed)? {
            claims[&self.groups_claim] = groups;
        }
        self.mapping.user(&claims)
    }

    /// The claims of a token that is valid and signed by one of `keys`.
    async fn verify(&self, token: &Token<'_>, keys: &Arc<Keys>) -> Result<Value, String> {
        let algorithm = token.header["alg"].as_str().unwrap_or_default();
        if !self.algorithms.iter().any(|one| one == algorithm) {
            return Err(format!("oidc: id token signed with unsupported algorithm {algorithm:?}"));
        }
        if !keys.verify(token).await.map_err(|why| why.to_string())? {
            return Err("oidc: failed to verify signature".into());
        }
        let claims = token.claims().ok_or("oidc: malformed jwt payload")?;
        self.check(&claims)?;
        Ok(claims)
    }

    fn check(&self, claims: &Value) -> Result<(), String> {
        let named = |audience: &String| {
            let mut all = claims["aud"].as_array().into_iter().flatten();
            claims["aud"] == audience.as_str() || all.any(|one| one == audience.as_str())
        };
        if !self.issuer.audiences.iter().any(named) {
            return Err(format!(
                "oidc: expected audience in {:?} got {}",
                self.issuer.audiences, claims["aud"]
            ));
        }
        let now = (clock::wall_ms() / 1_000) as i64;
        if !claims["sub"].is_string() && !claims["sub"].is_null() {
            return Err("oidc: failed to unmarshal claims: sub is not a string".into());
        }
        // Go reads a number in quotes, too.
        let time = |claim: &str| {
            let seconds = match &claims[claim] {
                Value::Null => return Ok(None),
                Value::String(text) => serde_json::from_str::<f64>(text).ok(),
                other => other.as_f64(),
            };
            let wrong = || format!("oidc: failed to unmarshal claims: {claim} is not a number");
            seconds.map(|it| Some(it as i64)).ok_or_else(wrong)
        };
        time("iat")?;
        if time("exp")?.is_none_or(|end| end < now) {
            return Err("oidc: token is expired".into());
        }
        if time("nbf")?.is_some_and(|start| start > now + LEEWAY_SECONDS) {
            return Err("oidc: current time before the nbf (not before) time".into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
