//! kube-apiserver's flags for authentication, admission, audit logging and storage.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use kijabi_apiserver::Config;
use kijabi_apiserver::backend::storage::StoreOverride;
use kijabi_apiserver::security::admission::AdmissionConfig;
use kijabi_apiserver::security::audit::AuditConfig;
use kijabi_apiserver::security::authn::front_proxy::RequestHeaders;
use kijabi_apiserver::security::authn::{AuthenticationConfig, Oidc};
use kijabi_store_client::TlsFiles;

/// How an API server knows users, and what it keeps of them.
#[derive(Args, Debug)]
#[command(next_help_heading = "Users, admission, audit log and storage")]
pub(crate) struct SecurityFlags {
    /// File with tokens, one a line: token,user,uid,"group1,group2".
    #[arg(long)]
    token_auth_file: Option<PathBuf>,
    /// AuthenticationConfiguration: JWT issuers and anonymous access.
    #[arg(long, conflicts_with = "oidc_issuer_url")]
    authentication_config: Option<PathBuf>,
    /// Keep the token injected into a pod valid for up to a year, for clients that never reload it.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
    #[arg(value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    service_account_extend_token_expiration: bool,
    #[command(flatten)]
    oidc: OidcFlags,
    #[command(flatten)]
    proxies: ProxyFlags,
    /// AdmissionConfiguration: PodSecurity defaults, resources that need a quota, webhook credentials.
    #[arg(long)]
    admission_control_config_file: Option<PathBuf>,
    /// Admission plugins to run besides the default ones: AlwaysPullImages, DenyServiceExternalIPs.
    #[arg(long, value_delimiter = ',')]
    enable_admission_plugins: Vec<String>,
    /// Default admission plugins not to run, separated by commas.
    #[arg(long, value_delimiter = ',')]
    disable_admission_plugins: Vec<String>,
    #[command(flatten)]
    audit: AuditFlags,
    #[command(flatten)]
    history: super::history_flags::HistoryFlags,
    /// Resources to keep in other stores, as group/resource#url;url, separated by commas.
    #[arg(long, visible_alias = "store-servers-overrides", value_delimiter = ',')]
    etcd_servers_overrides: Vec<StoreOverride>,
    /// Certificate authority of stores that are reached by HTTPS; the system's if not given.
    #[arg(long)]
    etcd_cafile: Option<PathBuf>,
    /// Client certificate for those stores.
    #[arg(long, requires = "etcd_keyfile")]
    etcd_certfile: Option<PathBuf>,
    /// Its private key.
    #[arg(long, requires = "etcd_certfile")]
    etcd_keyfile: Option<PathBuf>,
    /// EncryptionConfiguration: which objects are encrypted in the store, and with which keys.
    #[arg(long)]
    encryption_provider_config: Option<PathBuf>,
    /// Read that file again when it changes.
    #[arg(long, requires_if("true", "encryption_provider_config"), default_value_t = false)]
    #[arg(action = clap::ArgAction::Set, value_parser = super::kube::boolean)]
    #[arg(value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    encryption_provider_config_automatic_reload: bool,
    /// Ports that Services of type NodePort may have, as FIRST-LAST.
    #[arg(long, default_value = "30000-32767", value_parser = port_range)]
    service_node_port_range: (u16, u16),
    /// Concurrent read requests; priority levels share the sum of this and
    /// --max-mutating-requests-inflight.
    #[arg(long, default_value_t = 400)]
    max_requests_inflight: usize,
    /// Concurrent mutating requests.
    #[arg(long, default_value_t = 200)]
    max_mutating_requests_inflight: usize,
}

#[derive(Args, Debug)]
#[expect(clippy::struct_field_names, reason = "they are the flags' names")]
struct OidcFlags {
    /// Issuer of OpenID Connect tokens.
    #[arg(long, requires = "oidc_client_id")]
    oidc_issuer_url: Option<String>,
    /// Audience of its tokens.
    #[arg(long, requires = "oidc_issuer_url")]
    oidc_client_id: Option<String>,
    /// CA of the issuer; the system's if not given.
    #[arg(long, requires = "oidc_issuer_url")]
    oidc_ca_file: Option<PathBuf>,
    /// Claim with the user's name.
    #[arg(long, default_value = "sub")]
    oidc_username_claim: String,
    /// Prefix of user names; `-` for none, the issuer if not given.
    #[arg(long, default_value = "")]
    oidc_username_prefix: String,
    /// Claim with the user's groups.
    #[arg(long, default_value = "")]
    oidc_groups_claim: String,
    /// Prefix of group names.
    #[arg(long, default_value = "")]
    oidc_groups_prefix: String,
    /// Accepted signing algorithms, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "RS256")]
    oidc_signing_algs: Vec<String>,
    /// Claim that its tokens must have, as key=value; may be given again.
    #[arg(long, value_parser = pair)]
    oidc_required_claim: Vec<(String, String)>,
}

#[derive(Args, Debug)]
#[expect(clippy::struct_field_names, reason = "they are the flags' names")]
struct ProxyFlags {
    /// Certificate authority of front proxies; the one in front-proxy-ca.crt if not given.
    #[arg(long)]
    requestheader_client_ca_file: Option<PathBuf>,
    /// Common names of their certificates, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "front-proxy-client")]
    requestheader_allowed_names: Vec<String>,
    /// Headers with the user's name.
    #[arg(long, value_delimiter = ',', default_value = "X-Remote-User")]
    requestheader_username_headers: Vec<String>,
    /// Headers with the user's uid.
    #[arg(long, value_delimiter = ',', default_value = "X-Remote-Uid")]
    requestheader_uid_headers: Vec<String>,
    /// Headers with the user's groups.
    #[arg(long, value_delimiter = ',', default_value = "X-Remote-Group")]
    requestheader_group_headers: Vec<String>,
    /// Prefix of headers with the user's extra attributes.
    #[arg(long, value_delimiter = ',', default_value = "X-Remote-Extra-")]
    requestheader_extra_headers_prefix: Vec<String>,
}

#[derive(Args, Debug)]
#[expect(clippy::struct_field_names, reason = "they are the flags' names")]
struct AuditFlags {
    /// Audit policy: how much is logged of which requests.
    #[arg(long)]
    audit_policy_file: Option<PathBuf>,
    /// Audit log; `-` is standard output.
    #[arg(long)]
    audit_log_path: Option<PathBuf>,
    /// Days that old audit logs are kept; 0 for ever.
    #[arg(long, default_value_t = 0)]
    audit_log_maxage: u32,
    /// Old audit logs that are kept; 0 for all.
    #[arg(long, default_value_t = 0)]
    audit_log_maxbackup: u32,
    /// Size in megabytes at which the audit log is rotated; 0 means 100.
    #[arg(long, default_value_t = 0)]
    audit_log_maxsize: u32,
}

fn pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected key=value")?;
    Ok((key.to_owned(), value.to_owned()))
}

fn port_range(text: &str) -> Result<(u16, u16), String> {
    text.split_once('-')
        .and_then(|(first, last)| first.parse::<u16>().ok().zip(last.parse::<u16>().ok()))
        .filter(|(first, last)| (1..=*last).contains(first))
        .ok_or_else(|| "expected a port range, such as 30000-32767".to_owned())
}

impl OidcFlags {
    fn settings(&self) -> Option<Oidc> {
        Some(Oidc {
            issuer_url: self.oidc_issuer_url.clone()?,
            client_id: self.oidc_client_id.clone()?,
            ca_file: self.oidc_ca_file.clone(),
            username_claim: self.oidc_username_claim.clone(),
            username_prefix: self.oidc_username_prefix.clone(),
            groups_claim: self.oidc_groups_claim.clone(),
            groups_prefix: self.oidc_groups_prefix.clone(),
            signing_algs: self.oidc_signing_algs.clone(),
            required_claims: self.oidc_required_claim.iter().cloned().collect::<BTreeMap<_, _>>(),
        })
    }
}

impl SecurityFlags {
    /// `config` with these flags applied.
    pub(crate) fn apply(&self, config: Config) -> Config {
        let (audit, proxies) = (&self.audit, &self.proxies);
        Config {
            authentication: AuthenticationConfig {
                token_file: self.token_auth_file.clone(),
                config_file: self.authentication_config.clone(),
                oidc: self.oidc.settings(),
                request_header_ca_file: proxies.requestheader_client_ca_file.clone(),
                request_headers: RequestHeaders {
                    allowed_names: proxies.requestheader_allowed_names.clone(),
                    username: proxies.requestheader_username_headers.clone(),
                    uid: proxies.requestheader_uid_headers.clone(),
                    group: proxies.requestheader_group_headers.clone(),
                    extra_prefix: proxies.requestheader_extra_headers_prefix.clone(),
                },
            },
            extend_token_expiration: self.service_account_extend_token_expiration,
            admission: AdmissionConfig {
                config_file: self.admission_control_config_file.clone(),
                enable: self.enable_admission_plugins.clone(),
                disable: self.disable_admission_plugins.clone(),
                ..AdmissionConfig::default()
            },
            audit: AuditConfig {
                policy_file: audit.audit_policy_file.clone(),
                log_path: audit.audit_log_path.clone(),
                log_max_age_days: audit.audit_log_maxage,
                log_max_backups: audit.audit_log_maxbackup,
                log_max_megabytes: audit.audit_log_maxsize,
            },
            history: self.history.apply(&config.history),
            etcd_overrides: self.etcd_servers_overrides.clone(),
            etcd_tls: TlsFiles {
                ca_file: self.etcd_cafile.clone(),
                identity_files: self.etcd_certfile.clone().zip(self.etcd_keyfile.clone()),
                skips_verification: false,
            },
            encryption_provider_config: self.encryption_provider_config.clone(),
            encryption_provider_config_reloads: self.encryption_provider_config_automatic_reload,
            node_ports: self.service_node_port_range,
            read_only_in_flight_max: self.max_requests_inflight,
            mutating_in_flight_max: self.max_mutating_requests_inflight,
            ..config
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    #[command(no_binary_name = true)]
    struct Alone {
        #[command(flatten)]
        flags: SecurityFlags,
    }

    #[test]
    fn flags_become_settings() {
        let of =
            |all: &[&str]| Alone::try_parse_from(all).map(|it| it.flags.apply(Config::default()));
        let usual = of(&[]).unwrap();
        assert_eq!(usual.authentication, AuthenticationConfig::default());
        let flags = ["--oidc-issuer-url=https://id", "--oidc-client-id=c", "--audit-log-path=-"];
        let config = of(&flags).unwrap();
        assert_eq!(config.audit.log_path, Some(PathBuf::from("-")));
        let issuer = config.authentication.oidc.unwrap();
        assert_eq!(
            (issuer.username_claim.as_str(), issuer.signing_algs),
            ("sub", vec!["RS256".to_owned()])
        );
        assert!(of(&["--oidc-issuer-url=https://id"]).is_err());
    }
}
