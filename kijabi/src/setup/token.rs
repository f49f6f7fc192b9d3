//! `kijabi token`: manages bootstrap tokens.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kijabi_common::clock;
use kijabi_common::table::columns;
use kijabi_common::terminal::say;
use kijabi_credentials::BootstrapToken;
use kijabi_credentials::token::SECRET_TYPE;
use kijabi_lifecycle::cluster::{bootstrap_token, discovery, kubeadm};
use kijabi_lifecycle::machine::api::{self, client};
use kijabi_lifecycle::machine::layout;
use kijabi_lifecycle::machine::settings::Settings;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, Client};

use super::init;
use crate::cli::machine as flags;

pub(crate) async fn token(command: flags::Token) -> anyhow::Result<()> {
    match command {
        flags::Token::Generate => {
            say(format_args!("{}", bootstrap_token::text(&bootstrap_token::random())));
        }
        flags::Token::Create {
            data,
            token,
            ttl,
            description,
            print_join_command,
            certificate_key,
            ..
        } => {
            let data = data.data_dir;
            let given = token.as_deref().map(str::parse::<BootstrapToken>).transpose()?;
            let token = given.unwrap_or_else(bootstrap_token::random);
            let expires = bootstrap_token::ttl(&ttl).context("--ttl")?;
            let expires = expires.map(|seconds| clock::wall_ms() / 1_000 + seconds);
            let client = client(&data).await?;
            let join = print_join_command.then(|| join_command(&data, &token)).transpose()?;
            kubeadm::put_token(&client, &token, expires, &description).await?;
            let Some(join) = join else {
                say(format_args!("{}", bootstrap_token::text(&token)));
                return Ok(());
            };
            // Scripts run the command at once, and it fails until the token has signed cluster-info.
            api::until("the token", &data, async || discovery::is_signed(&client, &token).await)
                .await?;
            match certificate_key {
                Some(key) => say(format_args!("{join} --control-plane --certificate-key {key}")),
                None => say(format_args!("{join}")),
            }
        }
        flags::Token::List { data } => list(&client(&data.data_dir).await?).await?,
        flags::Token::Delete { data, tokens } => {
            let secrets: Api<Secret> =
                Api::namespaced(client(&data.data_dir).await?, "kube-system");
            for token in tokens {
                let id = token.split('.').next().unwrap_or_default();
                let name = format!("bootstrap-token-{id}");
                secrets
                    .delete(&name, &DeleteParams::default())
                    .await
                    .with_context(|| format!("cannot delete the token {id}"))?;
                say(format_args!("bootstrap token \"{id}\" deleted"));
            }
        }
    }
    Ok(())
}

fn join_command(data: &Path, token: &BootstrapToken) -> anyhow::Result<String> {
    let settings =
        Settings::load(data)?.context("only a cluster of `kijabi init` takes more machines")?;
    let plane = settings.control_plane.context("this is not a control plane machine")?;
    let ca = data.join(layout::PKI_DIR).join("ca.crt");
    let ca_pem =
        std::fs::read_to_string(&ca).with_context(|| format!("cannot read {}", ca.display()))?;
    init::join_command(SocketAddr::new(settings.node_ip, plane.bind_port), token, &ca_pem)
}

async fn list(client: &Client) -> anyhow::Result<()> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), "kube-system");
    let of_tokens = ListParams::default().fields(&format!("type={SECRET_TYPE}"));
    let found = secrets.list(&of_tokens).await.context("cannot list the tokens")?;
    let mut rows = vec![["TOKEN", "EXPIRES", "USAGES", "DESCRIPTION"].map(String::from).into()];
    for secret in found {
        let data = secret.data.unwrap_or_default();
        let text = |key: &str| {
            let bytes = data.get(key).map(|ByteString(bytes)| bytes.as_slice());
            String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned()
        };
        let usages = ["authentication", "signing"].map(|usage| {
            let is_on = text(&format!("usage-bootstrap-{usage}")) == "true";
            if is_on { usage } else { "" }
        });
        let usages: Vec<&str> = usages.into_iter().filter(|usage| !usage.is_empty()).collect();
        let or_none = |text: String| if text.is_empty() { "<none>".to_owned() } else { text };
        let expires = text("expiration");
        rows.push(vec![
            format!("{}.{}", text("token-id"), text("token-secret")),
            if expires.is_empty() { "<never>".to_owned() } else { expires },
            or_none(usages.join(",")),
            or_none(text("description")),
        ]);
    }
    say(format_args!("{}", columns(&rows, 3, 0..0).join("\n")));
    Ok(())
}
