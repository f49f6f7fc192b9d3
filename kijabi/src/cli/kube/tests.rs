//! Command lines as envtest, kubeadm, kwok and the CIS benchmark write them.

use kijabi_apiserver::security::authz::Mode;
use kijabi_apiserver::{ClusterDefaults, Config};

use super::*;
use crate::cli::Command;

const KEYS: &str = "--service-account-signing-key-file=sa.key --service-account-issuer=https://a";

fn words(line: &str) -> Vec<OsString> {
    line.split_whitespace().map(OsString::from).collect()
}

fn apiserver(line: &str) -> anyhow::Result<Config> {
    let cli = parse_linked(PROGRAMS[0], words(&format!("{KEYS} {line}")))?.unwrap();
    let Command::Apiserver(flags) = cli.command else { panic!("{cli:?}") };
    flags.config()
}

fn warnings(line: &str) -> Vec<String> {
    translate("apiserver", words(line)).unwrap().warnings
}

#[test]
fn without_flags_it_has_the_defaults_of_kube_apiserver() {
    let config = apiserver("").unwrap();
    assert_eq!(config.authorization.modes, [Mode::AlwaysAllow]);
    assert!(!config.anonymous_auth, "strangers would be allowed everything");
    assert!(apiserver("--authorization-mode RBAC").unwrap().anonymous_auth);
    assert!(config.admission.forbids_privileged && !config.bootstrap_token_auth);
    assert_eq!(config.admission.disable, ["NodeRestriction"]);
    assert_eq!(config.cluster_defaults, ClusterDefaults::Never);
}

#[test]
fn kubeadms_flags_all_take_effect() {
    let line = "--advertise-address=192.0.2.1 --allow-privileged=true --authorization-mode=Node,RBAC \
        --client-ca-file=ca.crt --enable-admission-plugins=NodeRestriction \
        --enable-bootstrap-token-auth=true --kubelet-client-certificate=k.crt --kubelet-client-key=k.key \
        --kubelet-preferred-address-types=InternalIP,ExternalIP,Hostname --proxy-client-cert-file=p.crt \
        --proxy-client-key-file=p.key --requestheader-allowed-names=front-proxy-client \
        --requestheader-username-headers=X-Remote-User --secure-port=1 --secure-port=6443 \
        --tls-cert-file=a.crt --tls-private-key-file=a.key --profiling=false --request-timeout=300s \
        --service-account-lookup --tls_min_version VersionTLS13 --anonymous-auth=False -v 2 \
        --storage-backend=etcd3 --event-ttl=1h0m0s --audit-log-path= --runtime-config=api/alpha=false \
        --feature-gates=RotateKubeletServerCertificate=true,KubeletInUserNamespace=true,KMSv1=false";
    assert_eq!(warnings(line), [""; 0]);
    let config = apiserver(line).unwrap();
    assert_eq!(config.authorization.modes, [Mode::Node, Mode::Rbac]);
    assert_eq!(config.tls.serving, Some(("a.crt".into(), "a.key".into())));
    assert_eq!((config.listen.port(), config.request_timeout.as_secs()), (6443, 300));
    assert!(config.tls.requires_tls13 && config.bootstrap_token_auth && !config.anonymous_auth);
    assert!(config.admission.disable.is_empty() && config.audit.log_path.is_none());
    assert!(apiserver("--admission-control=").unwrap().admission.is_exclusive);
}

#[test]
fn flags_without_effect_are_reported() {
    for (line, text) in [
        ("--profiling", "--profiling=true has no effect: there is no Go profiler"),
        (
            "--feature-gates=HPAScaleToZero=false,ClusterTrustBundle=true",
            "--feature-gates=HPAScaleToZero=false has",
        ),
        (
            "--feature-gates=OpenAPIEnums=false --emulated-version=1.36 --min-compatibility-version=1.35",
            "--feature-gates=OpenAPIEnums=false has",
        ),
        ("--watch-cache-sizes pods#0", "--watch-cache-sizes=pods#0 has no effect"),
        ("--feature-gates=WatchList=true,AtomicFIFO=false", "--feature-gates=AtomicFIFO=false has"),
        ("--runtime-config=apps/v1,batch/v2alpha1=true", "--runtime-config=batch/v2alpha1: alpha"),
    ] {
        let told = warnings(line);
        assert!(told.len() == 1 && told[0].starts_with(text), "{line}: {told:?}");
    }
}

#[test]
fn a_wrong_or_unsafe_flag_ends_the_start_with_one_line_that_names_it() {
    for line in [
        "--audit-webhook-config-file=a",
        "--audit-log-mode=blocking-strict",
        "--authorization-mode=ABAC",
        "--authorization-mode=Webhook",
        "--authorization-webhook-config-file=a",
        "--runtime-config=api/all=false",
        "--runtime-config=example.com/v1=false",
        "--runtime-config=batch/v1/job=false",
        "--feature-gates=KMSv1=true",
        "--feature-gates=WatchList=false",
        "--feature-gates=NoSuchGate=true",
        "--feature-gates=WatchList",
        "--emulated-version=1.35",
        "--emulated-version=1.99",
        "--min-compatibility-version=1.20",
        "--event-ttl=soon",
        "--profiling=maybe",
        "--request-timeout=0s",
        "--tls-cert-file=a.crt",
        "--tls-min-version=1.3",
        "--no-such-flag=1",
        "--v=loud",
    ] {
        let error = format!("{:#}", apiserver(line).unwrap_err());
        let name = line.split('=').next().unwrap().replace("cert-file", "private-key-file");
        assert!(error.contains(&name) && !error.contains('\n'), "{line}: {error}");
    }
}

#[test]
fn no_flag_is_both_in_a_table_and_a_setting() {
    for (_, command) in PROGRAMS {
        let parser = Cli::command();
        let own = parser.find_subcommand(command).unwrap();
        for row in table::rows(command) {
            assert!(own.get_arguments().all(|flag| flag.get_long() != Some(row.name)), "{row:?}");
        }
    }
    let line = "--kubeconfig=c --controllers=*,bootstrapsigner,tokencleaner --leader-elect=true";
    assert!(parse_linked(PROGRAMS[1], words(line)).is_ok());
    assert!(parse_linked(PROGRAMS[1], words("--kubeconfig=c --controllers=*,-job")).is_err());
}
