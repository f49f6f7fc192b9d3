//! Parses `--apiserver-arg` with the parser of `kijabi apiserver`.

use anyhow::ensure;
use clap::parser::ValueSource;
use clap::{Args as _, FromArgMatches as _, ValueHint};
use kijabi_apiserver::security::authz::Mode;
use kijabi_apiserver::{ClusterDefaults, Config};

use super::{first_paragraph, translate};
use crate::cli::Apiserver;

/// The flags that the machine sets itself, and what to do instead.
const OWNED: [(&str, &str); 7] = [
    ("advertise-address bind-address", "use --node-ip and --public-interface"),
    ("secure-port", "use --apiserver-bind-port"),
    ("service-cluster-ip-range", "use --service-cidr"),
    ("emulated-version", "`kijabi upgrade --finish` raises the API level"),
    ("etcd-servers etcd-prefix", "it runs its own store"),
    (
        "cert-dir tls-cert-file tls-private-key-file client-ca-file kubelet-client-certificate \
         kubelet-client-key kubelet-certificate-authority proxy-client-cert-file \
         proxy-client-key-file service-account-signing-key-file",
        "put your own certificates and keys into pki/ in the data directory",
    ),
    (
        "admin-kubeconfig cluster-defaults test-controllers as-kube-apiserver",
        "it is for an API server that runs alone",
    ),
];

fn parser() -> clap::Command {
    let command = clap::Command::new("kube-apiserver").no_binary_name(true).disable_help_flag(true);
    Apiserver::augment_args(command.args_override_self(true))
        .mut_arg("test_controllers", |it| it.env(None::<&str>))
}

/// Returns the configuration, and a warning for each flag that has no effect.
pub(crate) fn parse(arguments: &[String]) -> anyhow::Result<(Config, Vec<String>)> {
    let mut translated = translate("apiserver", arguments.iter().map(Into::into).collect())?;
    if translated.arguments.pop_if(|it| it.as_encoded_bytes().starts_with(b"--log=")).is_some() {
        translated
            .warnings
            .push("--v has no effect: KIJABI_LOG sets the machine's log level".into());
    }
    let mut parser = parser();
    let matches = parser.try_get_matches_from_mut(translated.arguments).map_err(first_paragraph)?;
    for flag in parser.get_arguments() {
        let name = flag.get_long().unwrap_or_default();
        if let Some((_, instead)) = OWNED.iter().find(|it| it.0.split(' ').any(|it| it == name)) {
            let source = matches.value_source(flag.get_id().as_str());
            ensure!(
                source != Some(ValueSource::CommandLine),
                "--{name} is set by the machine: {instead}"
            );
        }
    }
    let config = Apiserver::from_arg_matches(&matches)?.config()?;
    ensure!(
        [Mode::Node, Mode::Rbac].iter().all(|it| config.authorization.modes.contains(it)),
        "--authorization-mode must include Node and RBAC, which the cluster's own clients rely on"
    );
    kijabi_apiserver::serve::tls::check_cipher_suites(&config.tls.cipher_suites)?;
    Ok((Config { cluster_defaults: ClusterDefaults::Always, ..config }, translated.warnings))
}

/// Makes the file path in `--NAME=VALUE` absolute.
pub(crate) fn with_absolute_path(argument: String) -> std::io::Result<String> {
    let Some((flag, value)) = argument.split_once('=') else { return Ok(argument) };
    let flag = flag.replace('_', "-");
    let names_file = parser().get_arguments().any(|it| {
        it.get_long() == flag.strip_prefix("--") && it.get_value_hint() == ValueHint::AnyPath
    });
    // `-` is the standard output.
    if !names_file || value == "-" || value.starts_with('/') || value.is_empty() {
        return Ok(format!("{flag}={value}"));
    }
    Ok(format!("{flag}={}", std::path::absolute(value)?.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_relative_paths_are_made_absolute() {
        let of = |argument: &str| with_absolute_path(argument.to_owned()).unwrap();
        let file = std::env::current_dir().unwrap().join("a=b.yaml");
        let wanted = format!("--audit-policy-file={}", file.display());
        assert_eq!(of("--audit-policy-file=a=b.yaml"), wanted);
        for same in ["--audit-log-path=-", "--oidc-ca-file=/a//b", "--oidc-client-id=c", "--a"] {
            assert_eq!(of(same), same);
        }
    }
}
