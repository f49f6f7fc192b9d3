//! Tests on fixture directories of kubeadm and k3s.

use std::fs;
use std::path::Path;

use super::{OldCluster, k3s, kubeadm, served_range};

/// A certificate of an API server, which has its own key besides.
fn certificate(names: &[&str]) -> String {
    let key = rcgen::KeyPair::generate().unwrap();
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    rcgen::CertificateParams::new(names).unwrap().self_signed(&key).unwrap().pem()
}

pub(super) fn put(folder: &Path, files: &[(&str, &str)]) {
    for (name, text) in files {
        let path = folder.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
}

fn manifest(flags: &[&str]) -> String {
    let flags: Vec<String> = flags.iter().map(|flag| format!("    - {flag}\n")).collect();
    let flags = flags.concat();
    format!("apiVersion: v1\nkind: Pod\nspec:\n  containers:\n  - command:\n    - program\n{flags}")
}

fn text(old: &OldCluster, file: &str) -> String {
    old.files.get(file).map(|bytes| String::from_utf8_lossy(bytes).into_owned()).unwrap_or_default()
}

#[test]
fn a_control_plane_of_kubeadm_is_known_by_its_manifests() {
    let folder = tempfile::tempdir().unwrap();
    let etcd = folder.path().join("var-lib-etcd");
    let names =
        ["kubernetes", "kubernetes.default.svc.example.org", "api.example.org", "192.0.2.1"];
    put(
        folder.path(),
        &[
            (
                "manifests/kube-apiserver.yaml",
                &manifest(&[
                    "--advertise-address=192.0.2.1",
                    "--oidc-issuer-url=https://login.example.org",
                    "--requestheader-allowed-names=sso",
                    "--requestheader-client-ca-file=/etc/kubernetes/pki/front-proxy-ca.crt",
                    "--secure-port=8443",
                    "--service-account-issuer=https://issuer.example.org",
                    "--service-account-key-file=/etc/kubernetes/pki/old.pub",
                    "--service-account-key-file=/etc/kubernetes/pki/sa.pub",
                    "--service-cluster-ip-range=10.100.0.0/16",
                ]),
            ),
            (
                "manifests/kube-controller-manager.yaml",
                &manifest(&["--cluster-cidr=10.244.0.0/16"]),
            ),
            ("manifests/etcd.yaml", &manifest(&[&format!("--data-dir={}", etcd.display())])),
            ("pki/apiserver.crt", &certificate(&names)),
            ("pki/ca.crt", "ca"),
            ("pki/ca.key", "ca key"),
            ("pki/etcd/ca.crt", "etcd"),
            ("pki/etcd/ca.key", "etcd key"),
            ("pki/old.pub", "old"),
            ("pki/sa.key", "sa key"),
            ("pki/sa.pub", "sa"),
        ],
    );
    let refused = kubeadm::read(folder.path(), None).err().unwrap().to_string();
    assert!(refused.contains("has no data of etcd"), "{refused}");
    put(&etcd, &[("member/snap/db", "")]);

    let old = kubeadm::read(folder.path(), None).unwrap();
    assert_eq!(old.cluster.pod_network_cidr, "10.244.0.0/16");
    assert_eq!(old.cluster.service_cidr, "10.100.0.0/16");
    assert_eq!(old.cluster.service_dns_domain, "example.org");
    assert_eq!(old.cluster.service_account_issuers, ["https://issuer.example.org"]);
    assert_eq!((old.address, old.port), (Some([192, 0, 2, 1].into()), Some(8443)));
    assert_eq!(old.names, ["api.example.org", "192.0.2.1"]);
    assert_eq!(
        old.arguments.names().collect::<Vec<_>>(),
        [
            "etcd-arg:data-dir",
            "kube-apiserver-arg:oidc-issuer-url",
            "kube-apiserver-arg:requestheader-allowed-names",
            "kube-controller-manager-arg:cluster-cidr"
        ]
    );
    assert_eq!((text(&old, "ca.key"), text(&old, "sa.pub")), ("ca key".into(), "old\nsa\n".into()));
    assert!(old.time().is_ok());

    fs::rename(folder.path().join("manifests"), folder.path().join("aside")).unwrap();
    let refused = kubeadm::read(folder.path(), None).err().unwrap().to_string();
    assert!(refused.contains("its manifests were moved away"), "{refused}");
}

#[test]
fn a_server_of_k3s_is_known_by_its_files() {
    let folder = tempfile::tempdir().unwrap();
    let names = ["kubernetes.default.svc.cluster.local", "localhost", "192.0.2.2"];
    put(
        folder.path(),
        &[
            (
                "etc/rancher/k3s/config.yaml",
                "cluster-cidr: 10.60.0.0/16\ntls-san: [k3s.example.org]\nnode-ip: 192.0.2.2\n",
            ),
            (
                "etc/rancher/k3s/config.yaml.d/10-network.yaml",
                "cluster-cidr: 10.50.0.0/16,fd00:50::/56\n",
            ),
            ("etc/rancher/k3s/config.yaml.d/20-names.yml", "tls-san+: more.example.org\n"),
            ("etc/rancher/k3s/config.yaml.d/30.txt", "cluster-cidr: 10.70.0.0/16\n"),
            (
                "etc/rancher/k3s/config.yaml.d/40.yaml",
                "kube-apiserver-arg+: service-account-issuer=https://own\n",
            ),
            ("tls/server-ca.crt", "server"),
            ("tls/server-ca.key", "server key"),
            ("tls/client-ca.crt", "client"),
            ("tls/service.key", "old and new"),
            ("tls/service.current.key", "new"),
            ("tls/serving-kube-apiserver.crt", &certificate(&names)),
            ("db/state.db", "SQLite format 3"),
        ],
    );
    let refused = k3s::read(folder.path(), folder.path(), None).err().unwrap().to_string();
    assert!(refused.contains("k3s server --cluster-init"), "{refused}");
    put(folder.path(), &[("db/etcd/member/snap/db", "")]);

    let old = k3s::read(folder.path(), folder.path(), None).unwrap();
    assert_eq!(old.cluster.pod_network_cidr, "10.50.0.0/16,fd00:50::/56");
    assert_eq!(old.cluster.service_cidr, "10.43.0.0/16");
    assert_eq!(
        old.cluster.service_account_issuers,
        ["https://own", "https://kubernetes.default.svc.cluster.local"]
    );
    assert_eq!((old.address, old.port), (Some([192, 0, 2, 2].into()), None));
    assert_eq!(old.names, ["192.0.2.2", "k3s.example.org", "more.example.org"]);
    assert_eq!((text(&old, "sa.key"), text(&old, "sa.pub")), ("new".into(), "old and new".into()));
    assert_eq!(
        (text(&old, "ca.crt"), text(&old, "client-ca.crt")),
        ("server".into(), "client".into())
    );
}

#[test]
fn two_ranges_of_one_family_are_refused() {
    let refused = served_range("cluster-cidr", &["fd00::/56".to_owned(), "fd01::/56".to_owned()]);
    assert!(refused.unwrap_err().to_string().contains("--cluster-cidr: both values"));
}
