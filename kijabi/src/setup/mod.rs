//! Machines of a cluster: how one is made, joined and taken out.
//!
//! Owns: `kijabi init`, `join`, `reset`, `token` and `certs`, in kubeadm's form where kubeadm
//! has one, so that what people know and what is written about it holds. `init` and `join` prepare
//! the data folder and start `run`, which does the work and comes back after a reboot.

pub(crate) mod addons;
pub(crate) mod address;
pub(crate) mod bootstrap_token;
pub(crate) mod certs;
pub(crate) mod csr;
pub(crate) mod description;
pub(crate) mod discovery;
pub(crate) mod doctor;
pub(crate) mod encryption;
pub(crate) mod expiry;
pub(crate) mod identity;
pub(crate) mod init;
pub(crate) mod join;
pub(crate) mod kubeadm;
pub(crate) mod layout;
pub(crate) mod lock;
pub(crate) mod node_flags;
pub(crate) mod pem;
pub(crate) mod place;
pub(crate) mod preflight;
mod preflight_network;
pub(crate) mod recover;
pub(crate) mod remove;
pub(crate) mod reset;
pub(crate) mod rotation;
pub(crate) mod sealed;
pub(crate) mod service;
pub(crate) mod settings;
pub(crate) mod skew;
pub(crate) mod status;
pub(crate) mod store_args;
pub(crate) mod token;

use anyhow::Context as _;
use kijabi_common::tasks::Shutdown;
use kube::Client;
use kube::config::AuthInfo;

pub(crate) use certs::certs;
pub(crate) use doctor::doctor;
pub(crate) use init::init;
pub(crate) use join::join;
pub(crate) use recover::recover;
pub(crate) use remove::remove;
pub(crate) use reset::reset;
pub(crate) use status::status;
pub(crate) use token::token;

/// A client of the API server at `server`. Without an authority it believes whoever answers: what
/// it reads has to be verified by other means.
pub(crate) fn api_client(
    server: impl std::fmt::Display,
    ca_pem: Option<&str>,
    auth: AuthInfo,
) -> anyhow::Result<Client> {
    Client::try_from(api_config(server, ca_pem, auth)?).context("cannot create an API client")
}

fn api_config(
    server: impl std::fmt::Display,
    ca_pem: Option<&str>,
    auth: AuthInfo,
) -> anyhow::Result<kube::Config> {
    let url = format!("https://{server}").parse().context("an address is part of a URL")?;
    let mut config = kube::Config::new(url);
    match ca_pem {
        Some(ca_pem) => config.root_cert = Some(pem::certificates(ca_pem)?),
        None => config.accept_invalid_certs = true,
    }
    config.auth_info = auth;
    config.connect_timeout = Some(std::time::Duration::from_secs(5));
    Ok(config)
}

/// Runs a command until it ends or a signal arrives. Running it again completes it.
pub(crate) async fn interruptible(
    signal: Shutdown,
    command: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    tokio::select! {
        ended = command => ended,
        () = signal.wait() => anyhow::bail!("interrupted; run the same command again to continue"),
    }
}

/// Asks a question on the terminal; an error unless the answer is yes.
pub(crate) fn confirm(command: &str, warning: &str) -> anyhow::Result<()> {
    say(format_args!("[{command}] {warning}"));
    say(format_args!("[{command}] Are you sure you want to proceed? [y/N]: "));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).context("cannot read the answer")?;
    anyhow::ensure!(matches!(answer.trim(), "y" | "Y" | "yes"), "aborted {command} operation");
    Ok(())
}

/// A line for whoever runs the command. If nobody reads it, what was done still stands.
pub(crate) fn say(line: std::fmt::Arguments<'_>) {
    use std::io::Write as _;

    let _ = writeln!(std::io::stdout(), "{line}");
}
