//! kube-apiserver's authentication flags.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use super::bearers::Bearers;
use super::front_proxy::RequestHeaders;
use super::oidc;
use super::oidc::file::{Anonymous, ClaimRule, Configuration, Issuer, Jwt, Mappings, Source};
use super::static_tokens::StaticTokens;
use super::token::Tokens;
use crate::backend::objects::Objects;
use crate::base::configuration::{self, BadConfiguration, bad};

/// The signing algorithms allowed for issuers in a configuration file.
const ALGORITHMS: [&str; 9] =
    ["ES256", "ES384", "ES512", "PS256", "PS384", "PS512", "RS256", "RS384", "RS512"];

/// The authenticators' settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthenticationConfig {
    /// A file with tokens: token, user, uid and groups.
    pub token_file: Option<PathBuf>,
    /// A file with issuers of tokens, an `AuthenticationConfiguration`.
    pub config_file: Option<PathBuf>,
    /// One issuer, by flags.
    pub oidc: Option<Oidc>,
    /// The authority of front proxies, in a file; that of this server's own certificate if not given.
    pub request_header_ca_file: Option<PathBuf>,
    /// The headers in which front proxies assert users.
    pub request_headers: RequestHeaders,
}

/// The `--oidc-*` flags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Oidc {
    /// The issuer.
    pub issuer_url: String,
    /// The audience of its tokens.
    pub client_id: String,
    /// Its CA bundle in PEM. Defaults to the system's roots.
    pub ca_file: Option<PathBuf>,
    /// The claim with the user's name.
    pub username_claim: String,
    /// The user name prefix; `-` for none. If empty, it is the issuer URL, unless the claim is
    /// `email`.
    pub username_prefix: String,
    /// The claim with the groups.
    pub groups_claim: String,
    /// The prefix of each group.
    pub groups_prefix: String,
    /// The allowed signing algorithms.
    pub signing_algs: Vec<String>,
    /// Claims that tokens must have, with their values.
    pub required_claims: BTreeMap<String, String>,
}

impl Oidc {
    fn settings(&self) -> Result<Jwt, BadConfiguration> {
        let authority = match &self.ca_file {
            Some(path) => {
                kijabi_common::config_text::read(path).map_err(|error| bad(path, &error))?
            }
            None => String::new(),
        };
        let prefix = match self.username_prefix.as_str() {
            "-" => String::new(),
            "" if self.username_claim != "email" => format!("{}#", self.issuer_url),
            prefix => prefix.to_owned(),
        };
        let claim = |claim: &str, prefix: String| Source {
            claim: claim.to_owned(),
            prefix: Some(prefix),
            ..Source::default()
        };
        let mut mappings =
            Mappings { username: claim(&self.username_claim, prefix), ..Mappings::default() };
        if !self.groups_claim.is_empty() {
            mappings.groups = claim(&self.groups_claim, self.groups_prefix.clone());
        }
        let required = self.required_claims.iter().map(|(claim, value)| ClaimRule {
            claim: claim.clone(),
            required_value: value.clone(),
            ..ClaimRule::default()
        });
        Ok(Jwt {
            issuer: Issuer {
                url: self.issuer_url.clone(),
                certificate_authority: authority,
                audiences: vec![self.client_id.clone()],
                ..Issuer::default()
            },
            claim_validation_rules: required.collect(),
            claim_mappings: mappings,
            ..Jwt::default()
        })
    }
}

impl AuthenticationConfig {
    /// Builds the token authenticators and the anonymous settings. The configuration file overrides
    /// `anonymous`.
    pub(crate) fn bearers(
        &self,
        own: Arc<Tokens>,
        anonymous: bool,
        objects: &Arc<dyn Objects>,
    ) -> Result<(Bearers, Anonymous), BadConfiguration> {
        let (issuers, of_config) = self.issuers(own.issuers(), objects)?;
        let static_tokens = self.token_file.as_deref().map(StaticTokens::read).transpose()?;
        let otherwise = Anonymous { enabled: anonymous, conditions: Vec::new() };
        let bearers = Bearers { own, static_tokens: static_tokens.unwrap_or_default(), issuers };
        Ok((bearers, of_config.unwrap_or(otherwise)))
    }

    /// The OIDC authenticators and the file's anonymous settings. `own` are the service account
    /// issuers.
    fn issuers(
        &self,
        own: &[String],
        objects: &Arc<dyn Objects>,
    ) -> Result<(Vec<oidc::Authenticator>, Option<Anonymous>), BadConfiguration> {
        let mut found = Configuration::default();
        let mut algorithms: Vec<String> = ALGORITHMS.iter().map(|one| (*one).to_owned()).collect();
        let path = self.config_file.clone().unwrap_or_else(|| PathBuf::from("--oidc-issuer-url"));
        if let Some(path) = &self.config_file {
            let versions = ["v1", "v1beta1", "v1alpha1"];
            let (group, kind) = ("apiserver.config.k8s.io", "AuthenticationConfiguration");
            found = configuration::read(path, group, &versions, kind)?;
            if self.oidc.is_some() {
                let why = "authentication-config file and oidc-* flags are mutually exclusive";
                return Err(bad(path, &why));
            }
        }
        if let Some(flags) = &self.oidc {
            found.jwt.push(flags.settings()?);
            algorithms.clone_from(&flags.signing_algs);
        }
        found.check(own).map_err(|why| bad(&path, &why))?;
        let issuers = found.jwt.into_iter().enumerate().map(|(index, one)| {
            let made = oidc::Authenticator::new(one, algorithms.clone(), objects.clone());
            made.map_err(|why| bad(&path, &format!("jwt[{index}].{why}")))
        });
        Ok((issuers.collect::<Result<_, _>>()?, found.anonymous))
    }
}
