//! The flags specific to a standalone API server, and the conversion of all its flags to a `Config`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{bail, ensure};
use clap::{ArgAction, Args};
use kijabi_apiserver::security::authz::{AuthorizationConfig, Mode, WebhookConfig};
use kijabi_apiserver::{ClusterDefaults, Config, TlsConfig};

use super::kube::{apis, boolean};
use super::testing::Controllers;
use super::{Apiserver, duration};

#[derive(Args, Debug)]
#[command(next_help_heading = "TLS, authorization and bootstrap")]
pub(crate) struct StandaloneFlags {
    #[command(flatten)]
    tls: TlsFlags,
    /// Authorizers in the order they are asked: AlwaysAllow, AlwaysDeny, Node, RBAC, Webhook.
    #[arg(long, value_delimiter = ',', value_parser = mode, default_value = "Node,RBAC")]
    authorization_mode: Vec<Mode>,
    /// Kubeconfig whose current context names the authorization webhook.
    #[arg(long)]
    authorization_webhook_config_file: Option<PathBuf>,
    /// Version of the SubjectAccessReviews that it is sent.
    #[arg(long, default_value = "v1beta1", value_parser = ["v1", "v1beta1"])]
    authorization_webhook_version: String,
    /// How long an answer that allows is cached.
    #[arg(long, default_value = "5m", value_parser = duration)]
    authorization_webhook_cache_authorized_ttl: Duration,
    /// How long any other answer is cached.
    #[arg(long, default_value = "30s", value_parser = duration)]
    authorization_webhook_cache_unauthorized_ttl: Duration,
    /// Allow privileged containers.
    #[arg(long, default_value_t = true, action = ArgAction::Set, value_parser = boolean)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    allow_privileged: bool,
    /// Authenticate bootstrap tokens.
    #[arg(long, default_value_t = true, action = ArgAction::Set, value_parser = boolean)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    enable_bootstrap_token_auth: bool,
    /// The only admission plugins to run, separated by commas.
    #[arg(long, conflicts_with_all = ["enable_admission_plugins", "disable_admission_plugins"])]
    admission_control: Option<String>,
    /// APIs to turn off and on, separated by commas: batch/v1=false, apps/v1/daemonsets=false,
    /// api/all=false,api/v1=true.
    #[arg(long)]
    runtime_config: Vec<String>,
    /// The API level, such as 1.36; that of the data if not given. A higher one raises the data's for
    /// good: earlier releases must not use it afterwards.
    #[arg(long, value_name = "VERSION", value_parser = super::kube::level)]
    pub(crate) emulated_version: Option<kijabi_model::version::Level>,
    /// Prefix of all keys in the store.
    #[arg(long, default_value = "/registry")]
    etcd_prefix: String,
    /// How long a request may take, unless it is a watch or a stream.
    #[arg(long, default_value = "1m", value_parser = duration)]
    request_timeout: Duration,
    /// When to create the Service kube-dns and the StorageClass local-path; `auto` is once a controller
    /// manager has run. `never` also leaves out the roles of Kijabi's agents and of joining machines.
    #[arg(long, default_value = "auto", value_parser = ["always", "auto", "never"])]
    cluster_defaults: String,
    /// Controllers to run in this process, for tests.
    #[arg(long, env = "KIJABI_TEST_CONTROLLERS", default_value = "none")]
    pub(crate) test_controllers: Controllers,
    /// Set when the binary is called as kube-apiserver.
    #[arg(long, hide = true, default_value_t = false, action = ArgAction::Set)]
    as_kube_apiserver: bool,
}

#[derive(Args, Debug)]
struct TlsFlags {
    /// Serving certificate, followed by its chain; apiserver.crt in --cert-dir if not given.
    #[arg(long, requires = "tls_private_key_file")]
    tls_cert_file: Option<PathBuf>,
    /// Its private key.
    #[arg(long, requires = "tls_cert_file")]
    tls_private_key_file: Option<PathBuf>,
    /// Oldest version of TLS that is accepted. Those before 1.2 never are.
    #[arg(long, default_value = "VersionTLS12")]
    #[arg(value_parser = ["VersionTLS10", "VersionTLS11", "VersionTLS12", "VersionTLS13"])]
    tls_min_version: String,
    /// Cipher suites of TLS 1.2, separated by commas; all safe ones if not given.
    #[arg(long, value_delimiter = ',')]
    tls_cipher_suites: Vec<String>,
    /// CAs of client certificates; ca.crt in --cert-dir if not given.
    #[arg(long)]
    client_ca_file: Option<PathBuf>,
    /// Client certificate that node agents are shown.
    #[arg(long, requires = "kubelet_client_key")]
    kubelet_client_certificate: Option<PathBuf>,
    /// Its private key.
    #[arg(long, requires = "kubelet_client_certificate")]
    kubelet_client_key: Option<PathBuf>,
    /// CAs of node agents' serving certificates.
    #[arg(long)]
    kubelet_certificate_authority: Option<PathBuf>,
    /// Client certificate that extension API servers are shown.
    #[arg(long, requires = "proxy_client_key_file")]
    proxy_client_cert_file: Option<PathBuf>,
    /// Its private key.
    #[arg(long, requires = "proxy_client_cert_file")]
    proxy_client_key_file: Option<PathBuf>,
}

fn mode(text: &str) -> Result<Mode, String> {
    Ok(match text {
        "AlwaysAllow" => Mode::AlwaysAllow,
        "AlwaysDeny" => Mode::AlwaysDeny,
        "Node" => Mode::Node,
        "RBAC" => Mode::Rbac,
        "Webhook" => Mode::Webhook,
        _ => return Err("the modes are AlwaysAllow, AlwaysDeny, Node, RBAC and Webhook".into()),
    })
}

impl TlsFlags {
    fn settings(&self) -> TlsConfig {
        if matches!(self.tls_min_version.as_str(), "VersionTLS10" | "VersionTLS11") {
            tracing::warn!("--tls-min-version: versions before TLS 1.2 are never accepted");
        }
        let pair = |cert: &Option<PathBuf>, key: &Option<PathBuf>| cert.clone().zip(key.clone());
        TlsConfig {
            serving: pair(&self.tls_cert_file, &self.tls_private_key_file),
            client_ca_file: self.client_ca_file.clone(),
            kubelet_client: pair(&self.kubelet_client_certificate, &self.kubelet_client_key),
            kubelet_ca_file: self.kubelet_certificate_authority.clone(),
            proxy_client: pair(&self.proxy_client_cert_file, &self.proxy_client_key_file),
            requires_tls13: self.tls_min_version == "VersionTLS13",
            cipher_suites: self.tls_cipher_suites.clone(),
            ..TlsConfig::default()
        }
    }
}

impl StandaloneFlags {
    fn authorization(&self) -> anyhow::Result<AuthorizationConfig> {
        let modes = self.authorization_mode.clone();
        let webhook = match (
            &self.authorization_webhook_config_file,
            modes.contains(&Mode::Webhook),
        ) {
            (Some(kubeconfig), true) => Some(WebhookConfig {
                kubeconfig: kubeconfig.clone(),
                version: self.authorization_webhook_version.clone(),
                authorized_ttl: self.authorization_webhook_cache_authorized_ttl,
                unauthorized_ttl: self.authorization_webhook_cache_unauthorized_ttl,
            }),
            (None, false) => None,
            _ => bail!(
                "--authorization-mode=Webhook and --authorization-webhook-config-file need each other"
            ),
        };
        Ok(AuthorizationConfig { modes, webhook })
    }
}

impl Apiserver {
    pub(crate) fn config(&self) -> anyhow::Result<Config> {
        let own = &self.standalone;
        ensure!(!own.request_timeout.is_zero(), "--request-timeout must be longer than 0s");
        let mut config = Config {
            etcd_endpoints: self.etcd_servers.clone(),
            pki_dir: self.cert_dir.clone(),
            service_account_issuers: self.service_account_issuer.clone(),
            api_audiences: self.api_audiences.clone(),
            service_account_signing_key_file: self.service_account_signing_key_file.clone(),
            service_account_key_files: self.service_account_key_file.clone(),
            tls: own.tls.settings(),
            authorization: own.authorization()?,
            bootstrap_token_auth: own.enable_bootstrap_token_auth,
            etcd_prefix: own.etcd_prefix.clone(),
            flags: self.flags.clone(),
            request_timeout: own.request_timeout,
            disabled_kinds: apis::disabled(&own.runtime_config.join(","))?,
            cluster_defaults: match own.cluster_defaults.as_str() {
                "always" => ClusterDefaults::Always,
                "never" => ClusterDefaults::Never,
                _ => ClusterDefaults::Auto,
            },
            ..self.api.config()?
        };
        if config.anonymous_auth && config.authorization.modes.contains(&Mode::AlwaysAllow) {
            tracing::warn!(
                "--anonymous-auth is turned off: AlwaysAllow would authorize anonymous requests"
            );
            config.anonymous_auth = false;
        }
        config.authentication.request_headers.allowed_names.retain(|name| !name.is_empty());
        let admission = &mut config.admission;
        admission.forbids_privileged = !own.allow_privileged;
        if let Some(names) = &own.admission_control {
            admission.is_exclusive = true;
            admission.enable = names.split_terminator(',').map(str::to_owned).collect();
        }
        if own.test_controllers == Controllers::Gc {
            // No controller would remove its finalizers, so a namespace with a claim could not be
            // deleted.
            admission.disable.push("StorageObjectInUseProtection".into());
        }
        if own.as_kube_apiserver {
            if !admission.enable.iter().any(|name| name == "NodeRestriction") {
                admission.disable.push("NodeRestriction".into());
            }
            ensure!(
                self.service_account_signing_key_file.is_some()
                    && !self.service_account_issuer.is_empty(),
                "--service-account-signing-key-file and --service-account-issuer are required"
            );
            config.tls.is_pki_temporary = true;
        }
        let tls = &mut config.tls;
        let is_foreign =
            tls.serving.is_some() || tls.client_ca_file.is_some() || tls.is_pki_temporary;
        tls.has_own_clients = own.test_controllers != Controllers::None
            || is_foreign && self.admin_kubeconfig.is_some();
        Ok(config)
    }
}
