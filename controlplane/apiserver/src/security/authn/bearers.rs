//! Whose token is this: those of service accounts and machines, of a file, and of other issuers.

use std::sync::Arc;

use kijabi_common::supervisor::Owner;
use kijabi_common::tasks::Shutdown;

use super::oidc;
use super::static_tokens::StaticTokens;
use super::token::Tokens;
use crate::base::status::ApiError;
use crate::base::user::User;

/// All who are known by a token.
pub struct Bearers {
    pub(super) own: Arc<Tokens>,
    pub(super) of_file: StaticTokens,
    pub(super) issuers: Vec<oidc::Authenticator>,
}

impl std::fmt::Debug for Bearers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Bearers").field("issuers", &self.issuers.len()).finish_non_exhaustive()
    }
}

impl Bearers {
    /// The tokens that this server makes.
    pub(crate) fn own(&self) -> &Tokens {
        &self.own
    }

    /// Finds the keys of other issuers, in the background.
    pub(crate) fn prepare(&self, owner: Owner, shutdown: &Shutdown) {
        for issuer in &self.issuers {
            let keys = issuer.keys().clone();
            owner.spawn_until("issuer-keys", shutdown, move || keys.clone().prepare());
        }
    }

    /// Whose token this is; `None` if it does not hold here.
    pub(super) async fn user_of(&self, token: &str) -> Result<Option<User>, ApiError> {
        Ok(self.user_for(token, self.own.audiences()).await?.map(|(user, _)| user))
    }

    /// Whose token this is, and for which of `audiences`; `None` if for none or it does not hold.
    /// Tokens of others say nothing of audiences here: they are for this server.
    pub(crate) async fn user_for(
        &self,
        token: &str,
        audiences: &[String],
    ) -> Result<Option<(User, Vec<String>)>, ApiError> {
        let of_others = match self.of_file.user(token) {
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
        Ok((!here.is_empty()).then_some((of_others, here)))
    }
}
