//! The token and the client certificate of a kubeconfig's user, by kubectl's precedence.

use anyhow::{Context as _, ensure};
use http::HeaderValue;
use jiff::{SignedDuration, Timestamp};
use kijabi_client::time;
use kijabi_client::transport::tls;
use kijabi_common::config_text;
use kijabi_net::tls::Identity;
use kube::config::AuthInfo;
use secrecy::ExposeSecret as _;
use serde_json::Value;

use super::exec_plugin;

/// A `tokenFile` is read again after this time.
const TOKEN_FILE_TTL: SignedDuration = SignedDuration::from_mins(1);

pub(super) struct Credentials {
    pub(super) authorization: Option<HeaderValue>,
    pub(super) identity: Option<Identity>,
    pub(super) expires: Option<Timestamp>,
}

impl Credentials {
    pub(super) async fn load(user: &AuthInfo) -> anyhow::Result<Self> {
        let identity = tls::identity(user).map_err(anyhow::Error::from_boxed)?;
        let authorization = token(user)?.as_deref().map(bearer).transpose()?;
        match &user.exec {
            Some(exec) if identity.is_none() && authorization.is_none() => {
                Self::from_exec_plugin(&exec_plugin::run(exec).await?)
                    .context("the exec plug-in's answer")
            }
            _ => {
                let expires = user.token_file.is_some().then(|| time::now() + TOKEN_FILE_TTL);
                Ok(Self { authorization, identity, expires })
            }
        }
    }

    fn from_exec_plugin(status: &Value) -> anyhow::Result<Self> {
        let field = |name: &str| status[name].as_str().filter(|text| !text.is_empty());
        let authorization = field("token").map(bearer).transpose()?;
        let key = field("clientKeyData").unwrap_or_default().as_bytes();
        let identity =
            field("clientCertificateData").map(|it| Identity::from_pem(it.as_bytes(), key));
        let identity = identity.transpose()?;
        ensure!(authorization.is_some() || identity.is_some(), "it has no token or certificate");
        let expires = field("expirationTimestamp").map(str::parse::<Timestamp>).transpose()?;
        Ok(Self { authorization, identity, expires })
    }
}

/// `tokenFile` takes precedence over `token`.
fn token(user: &AuthInfo) -> anyhow::Result<Option<String>> {
    let inline = user.token.as_ref().map(|it| it.expose_secret().to_owned());
    let inline = inline.filter(|token| !token.is_empty());
    let Some(file) = &user.token_file else { return Ok(inline) };
    read_token(file).or_else(|error| inline.ok_or(error)).map(Some)
}

fn read_token(file: &str) -> anyhow::Result<String> {
    let text = config_text::read(file).with_context(|| format!("cannot read {file}"))?;
    ensure!(!text.trim().is_empty(), "{file} has no token");
    Ok(text)
}

fn bearer(token: &str) -> anyhow::Result<HeaderValue> {
    let header = HeaderValue::from_bytes(format!("Bearer {}", token.trim()).as_bytes());
    let mut header = header.context("the token has a control character")?;
    header.set_sensitive(true);
    Ok(header)
}
