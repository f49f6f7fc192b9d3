//! Bearer token authentication: static tokens, OIDC, service accounts and bootstrap tokens.

use std::sync::Arc;

use kijabi_common::supervisor::Owner;
use kijabi_common::tasks::Shutdown;

use super::oidc;
use super::static_tokens::StaticTokens;
use super::token::Tokens;
use crate::base::status::ApiError;
use crate::base::user::User;

/// The union of the token authenticators.
pub(crate) struct Bearers {
    pub(super) own: Arc<Tokens>,
    pub(super) static_tokens: StaticTokens,
    pub(super) issuers: Vec<oidc::Authenticator>,
}

impl Bearers {
    /// The service account token issuer.
    pub(crate) fn own(&self) -> &Tokens {
        &self.own
    }

    /// Fetches the OIDC issuers' keys in the background.
    pub(crate) fn prepare(&self, owner: Owner, shutdown: &Shutdown) {
        for issuer in &self.issuers {
            let keys = issuer.keys().clone();
            owner.spawn_until("issuer-keys", shutdown, move || keys.clone().prepare());
        }
    }

    /// The token's user, or `None` if it is not valid for this server.
    pub(super) async fn user_of(&self, token: &str) -> Result<Option<User>, ApiError> {
        Ok(self.user_for(token, self.own.audiences()).await?.map(|(user, _)| user))
    }

    /// The token's user and those of `audiences` that it is valid for, if any. Static and OIDC
    /// tokens count as issued for this server's audiences.
    pub(crate) async fn user_for(
        &self,
        token: &str,
        audiences: &[String],
    ) -> Result<Option<(User, Vec<String>)>, ApiError> {
        let external = match self.static_tokens.user(token) {
            Some(user) => user,
            None => match self.issuers.iter().find(|one| one.is_issuer_of(token)) {
                Some(issuer) => match Box::pin(issuer.authenticate(token)).await {
                    Ok(user) => user,
                    Err(why) => {
                        tracing::info!(why, "unable to authenticate the request");
                        return Ok(None);
                    }
                },
                None => return self.own.authenticate_for(token, audiences).await,
            },
        };
        let here = audiences.iter().filter(|one| self.own.audiences().contains(one));
        let here: Vec<String> = here.cloned().collect();
        Ok((!here.is_empty()).then_some((external, here)))
    }
}
