//! Starts etcd and Kubernetes' own control plane, with the clients' rate limits lifted.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::json;

use super::PEER_PROGRAMS;
use super::roles::{CLUSTER_CIDR, QUOTA, Roles, free_ports};

const QPS: u32 = 100_000;
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// A kube-apiserver alone, on a given store. Dropping it kills it.
pub(crate) struct ApiServer {
    pub(crate) kubeconfig: PathBuf,
    _process: Roles,
}

impl ApiServer {
    pub(crate) async fn start(
        program: &Path,
        data: PathBuf,
        endpoints: &[String],
    ) -> anyhow::Result<Self> {
        let (roles, [port], store) =
            (Roles::new(None, Some(data), &[])?, free_ports()?, endpoints.join(","));
        let ready =
            tokio::time::timeout(START_TIMEOUT, roles.start_kube_apiserver(program, &store, port));
        let kubeconfig = tokio::select! {
            ready = ready => ready.context("kube-apiserver does not become ready")??,
            error = roles.first_exit() => return Err(error),
        };
        Ok(Self { kubeconfig, _process: roles })
    }
}

impl Roles {
    /// Starts `PEER_PROGRAMS` from these paths. Returns an administrator's kubeconfig.
    pub(super) async fn start_kubernetes(
        &self,
        programs: &[PathBuf; 4],
    ) -> anyhow::Result<PathBuf> {
        let [etcd, scheduler, controllers] = [0, 2, 3].map(|at| {
            move |flags: &str| {
                let flags: Vec<_> = flags.split_whitespace().collect();
                self.spawn(PEER_PROGRAMS[at], &programs[at], &flags)
            }
        });
        let [client, peer, port] = free_ports()?;
        let (client, peer) =
            (format!("http://127.0.0.1:{client}"), format!("http://127.0.0.1:{peer}"));
        let flags = format!(
            "--data-dir=store --listen-client-urls={client} --advertise-client-urls={client} \
             --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} \
             --initial-cluster=default={peer} --log-level=warn {QUOTA}"
        );
        etcd(&flags)?;
        let admin = self.start_kube_apiserver(&programs[1], &client, port).await?;
        let config = json!({
            "apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration",
            "clientConnection": {"kubeconfig": "scheduler.conf", "qps": QPS, "burst": QPS},
        });
        fs::write(self.file("scheduler.json"), config.to_string())?;
        scheduler("--config=scheduler.json --secure-port=0")?;
        let flags = format!(
            "--kubeconfig=controllers.conf --secure-port=0 --root-ca-file=pki/ca.crt \
             --use-service-account-credentials --service-account-private-key-file=pki/sa.key \
             --allocate-node-cidrs --cluster-cidr={CLUSTER_CIDR} \
             --kube-api-qps={QPS} --kube-api-burst={QPS}"
        );
        controllers(&flags)?;
        Self::wait_for_leaders(&admin).await?;
        Ok(admin)
    }

    async fn start_kube_apiserver(
        &self,
        program: &Path,
        store: &str,
        port: u16,
    ) -> anyhow::Result<PathBuf> {
        self.write_pki()?;
        let flags = format!(
            "--etcd-servers={store} --bind-address=127.0.0.1 --secure-port={port} \
             --advertise-address=192.0.2.1 --endpoint-reconciler-type=none \
             --tls-cert-file=pki/serving.crt --tls-private-key-file=pki/serving.key \
             --client-ca-file=pki/ca.crt --authorization-mode=Node,RBAC \
             --service-account-issuer=https://kubernetes.default.svc \
             --service-account-key-file=pki/sa.pub --service-account-signing-key-file=pki/sa.key \
             --service-cluster-ip-range=10.96.0.0/16"
        );
        self.spawn(PEER_PROGRAMS[1], program, &flags.split_whitespace().collect::<Vec<_>>())?;
        self.wait_for_api(port).await
    }

    fn write_pki(&self) -> anyhow::Result<()> {
        fs::create_dir(self.file("pki"))?;
        let new_key = || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256);
        let (ca_key, key, tokens) = (new_key()?, new_key()?, new_key()?);
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.distinguished_name.push(DnType::CommonName, "kubernetes");
        let serving = CertificateParams::new(["127.0.0.1".to_owned()])?;
        for (name, pem) in [
            ("ca.crt", ca.self_signed(&ca_key)?.pem()),
            ("ca.key", ca_key.serialize_pem()),
            ("serving.crt", serving.signed_by(&key, &Issuer::from_params(&ca, &ca_key))?.pem()),
            ("serving.key", key.serialize_pem()),
            ("sa.key", tokens.serialize_pem()),
            ("sa.pub", tokens.public_key_pem()),
        ] {
            fs::write(self.file("pki").join(name), pem)?;
        }
        Ok(())
    }
}
