//! `kijabi apiserver`, and the whole binary when it is linked as `kube-apiserver`.

use std::path::Path;

use anyhow::Context as _;
use kijabi_apiserver::serve::certificates::LOOPBACK_NAME;
use kijabi_apiserver::{Config, PairFiles};
use kijabi_common::supervisor::OnError;
use kijabi_common::tasks::Shutdown;
use kijabi_pki::{Pki, PkiOptions, write_private};
use kube::config::Kubeconfig;

use crate::cli::testing::{Controllers, NODES};
use crate::run::assembly::Assembly;
use crate::{cli, testing};

/// Runs an API server until `shutdown`.
pub(super) async fn run(args: cli::Apiserver, shutdown: Shutdown) -> anyhow::Result<()> {
    Assembly::run(OnError::Return, &shutdown, async |assembly| serve(args, assembly).await).await
}

async fn serve(args: cli::Apiserver, assembly: &Assembly) -> anyhow::Result<()> {
    let mut config = args.config()?;
    config.level = args.standalone.emulated_version;
    let (has_own_clients, controllers) =
        (config.tls.has_own_clients, args.standalone.test_controllers);
    // kube-apiserver has no CA: the server's own keys are on disk for the start only.
    let temporary = config.tls.is_pki_temporary.then(tempfile::tempdir).transpose();
    let temporary = temporary.context("cannot create a temporary directory")?;
    if let Some(temporary) = &temporary {
        if config.tls.serving.is_none() {
            config.tls.serving = Some(serving_pair(&config, temporary.path())?);
        }
        config.pki_dir = temporary.path().join("own");
    }
    let server = assembly.start_api(config).await?;
    tracing::info!(address = %server.local_addr(), "the API server serves");
    let mut kubeconfig = String::new();
    if has_own_clients || args.admin_kubeconfig.is_some() {
        kubeconfig = server.pki().admin_kubeconfig()?;
    }
    if has_own_clients {
        kubeconfig = with_loopback_name(&kubeconfig)?;
    }
    drop(temporary);
    if let Some(path) = &args.admin_kubeconfig {
        write_private(path, kubeconfig.as_bytes())?;
    }
    if controllers != Controllers::None {
        let (wanted, ready) = ((controllers, NODES, None), Shutdown::new());
        return testing::run(wanted, &kubeconfig, server, &ready, assembly).await;
    }
    tokio::select! {
        () = assembly.stopping().wait() => Ok(()),
        ended = assembly.first_end() => ended,
    }
}

/// Returns `apiserver.crt` and `apiserver.key` in `--cert-dir`. If neither exists they are
/// generated, with the signing CA appended to the certificate.
fn serving_pair(config: &Config, scratch: &Path) -> anyhow::Result<PairFiles> {
    let dir = &config.pki_dir;
    let (cert, key) = (dir.join("apiserver.crt"), dir.join("apiserver.key"));
    if cert.exists() || key.exists() {
        return Ok((cert, key));
    }
    let options = PkiOptions {
        advertise_address: config.advertised(),
        client_address: config.client_address(),
        service_address: config.service_ranges.api_address(),
        hostname: config.hostname.clone(),
        ..PkiOptions::default()
    };
    let pki = Pki::ensure(&scratch.join("serving"), &options)?;
    std::fs::create_dir_all(dir)
        .with_context(|| format!("--cert-dir: cannot create {}", dir.display()))?;
    write_private(&key, pki.serving().key_pem.as_bytes())?;
    write_private(&cert, format!("{}{}", pki.serving().cert_pem, pki.ca_pem()).as_bytes())?;
    Ok((cert, key))
}

/// Sets the TLS server name that selects the loopback certificate, whichever others are configured.
fn with_loopback_name(kubeconfig: &str) -> anyhow::Result<String> {
    let mut parsed = Kubeconfig::from_yaml(kubeconfig)
        .map_err(|error| kijabi_inspect::without_content(error.into()))?;
    for cluster in parsed.clusters.iter_mut().filter_map(|named| named.cluster.as_mut()) {
        cluster.tls_server_name = Some(LOOPBACK_NAME.to_owned());
    }
    Ok(serde_json::to_string_pretty(&parsed)?)
}
