//! How machines and users get into a cluster, with stock kubectl and openssl.

use std::fs;
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kijabi_tests::cluster::{Cluster, Options};
use kijabi_tests::curl::{Curl, Who};
use kijabi_tests::kubectl::{Answer, Kubectl, NEWEST};
use kijabi_tests::process;

const TOKEN: &str = "abcdef.0123456789abcdef";

/// A node or user that requests a certificate.
struct Newcomer<'a> {
    cluster: &'a Cluster,
    name: &'a str,
}

impl Newcomer<'_> {
    fn file(&self, ending: &str) -> String {
        self.cluster.scratch().join(format!("{}.{ending}", self.name)).display().to_string()
    }

    /// Makes a key, and a manifest of the request for a certificate.
    fn manifest(&self, subject: &str, signer: &str) -> String {
        let (key, request) = (self.file("key"), self.file("csr"));
        process::succeed(
            Command::new("openssl")
                .args(["req", "-new", "-newkey", "rsa:2048", "-nodes", "-subj", subject])
                .args(["-keyout", &key, "-out", &request]),
        );
        let request = STANDARD.encode(fs::read(request).expect("the request"));
        let path = self.file("yaml");
        let text = format!(
            "apiVersion: certificates.k8s.io/v1\nkind: CertificateSigningRequest\nmetadata:\n  name: {}\nspec:\n  request: {request}\n  signerName: kubernetes.io/{signer}\n  expirationSeconds: 86400\n  usages: [digital signature, key encipherment, client auth]\n",
            self.name
        );
        fs::write(&path, text).expect("write a manifest");
        path
    }

    /// kubectl without the administrator's certificate, with `proof` instead.
    fn kubectl(&self, admin: &Kubectl, proof: &[&str], arguments: &str) -> Answer {
        let read = |path: &str| admin.ok(&format!("config view --raw -o jsonpath={{{path}}}"));
        let ca = self.file("ca");
        let bytes = STANDARD.decode(read(".clusters[0].cluster.certificate-authority-data"));
        fs::write(&ca, bytes.expect("base64")).expect("write the CA");
        let server = read(".clusters[0].cluster.server");
        let none = self.file("none");
        fs::write(&none, "").expect("write an empty kubeconfig");
        let anybody = Kubectl::new(NEWEST, none.as_ref(), self.cluster.scratch());
        let mut all = vec!["--server", &server, "--certificate-authority", &ca];
        all.extend(proof);
        all.extend(arguments.split_whitespace());
        anybody.run_arguments(&all)
    }

    /// Waits for the certificate and asks with it.
    fn ask(&self, admin: &Kubectl, arguments: &str) -> Answer {
        let get = format!("get csr {} -o jsonpath={{.status.certificate}}", self.name);
        let issued = admin.until(20, &get, |out| !out.is_empty());
        let (certificate, key) = (self.file("crt"), self.file("key"));
        fs::write(&certificate, STANDARD.decode(issued).expect("base64")).expect("write it");
        let proof = ["--client-certificate", certificate.as_str(), "--client-key", &key];
        self.kubectl(admin, &proof, arguments)
    }
}

#[test]
fn a_machine_with_a_token_and_a_user_with_a_friend_get_their_certificates() {
    let cluster = Cluster::start(&Options { hollow_nodes: 1, ..Options::default() });
    let admin = cluster.kubectl(NEWEST);
    admin.ok("create configmap cluster-info -n kube-public --from-literal=kubeconfig=x");
    let secret = |id: &str, more: &str| {
        format!(
            "create secret generic bootstrap-token-{id} -n kube-system --type=bootstrap.kubernetes.io/token --from-literal=token-id={id} --from-literal=token-secret=0123456789abcdef --from-literal=usage-bootstrap-signing=true --from-literal=usage-bootstrap-authentication=true --from-literal=auth-extra-groups=system:bootstrappers:kubeadm:default-node-token {more}"
        )
    };
    admin.ok(&secret("abcdef", ""));
    admin.ok(&secret("past00", "--from-literal=expiration=2020-01-01T00:00:00Z"));
    let signed = "get configmap cluster-info -n kube-public -o jsonpath={.data}";
    admin.until(20, signed, |out| out.contains("jws-kubeconfig-abcdef"));
    let info = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
    let seen = Curl::new(&admin, cluster.scratch()).send(Who::Nobody, "GET", info, None);
    assert_eq!(seen.code, 200, "{}", seen.body);
    assert!(seen.json()["data"]["jws-kubeconfig-past00"].is_null(), "an expired token has signed");
    admin.until(20, "get secrets -n kube-system", |out| !out.contains("past00"));

    // The machine is let in by its token alone.
    let machine = Newcomer { cluster: &cluster, name: "w9" };
    let manifest =
        machine.manifest("/O=system:nodes/CN=system:node:w9", "kube-apiserver-client-kubelet");
    let made = machine.kubectl(
        &admin,
        &["--token", TOKEN],
        &format!("create --validate=false -f {manifest}"),
    );
    assert!(made.success, "{}", made.err);
    let answer = machine.ask(&admin, "get node w9");
    assert_eq!(answer.err.trim(), r#"Error from server (NotFound): nodes "w9" not found"#);

    // The user needs somebody who approves.
    let user = Newcomer { cluster: &cluster, name: "alice" };
    let manifest = user.manifest("/O=dev/O=ops/CN=alice", "kube-apiserver-client");
    admin.ok(&format!("create -f {manifest}"));
    let table = admin.ok("get csr alice");
    let words: Vec<&str> = table.split_whitespace().collect();
    assert_eq!(
        words[..6],
        ["NAME", "AGE", "SIGNERNAME", "REQUESTOR", "REQUESTEDDURATION", "CONDITION"]
    );
    assert_eq!(
        words[8..],
        ["kubernetes.io/kube-apiserver-client", "kubernetes-admin", "24h", "Pending"]
    );
    assert_eq!(
        admin.ok("certificate approve alice"),
        "certificatesigningrequest.certificates.k8s.io/alice approved\n"
    );
    let me = user.ask(&admin, "auth whoami -o jsonpath={.status.userInfo['username','groups']}");
    assert_eq!(me.out, r#"alice ["dev","ops","system:authenticated"]"#, "{}", me.err);
    assert!(admin.ok("get csr alice").contains("Approved,Issued"));
    let shown = admin.ok("describe csr alice");
    assert!(shown.contains("Common Name:") && shown.contains("Approved,Issued"), "{shown}");

    let other = Newcomer { cluster: &cluster, name: "mallory" };
    let manifest = other.manifest("/CN=mallory", "kube-apiserver-client");
    admin.ok(&format!("create -f {manifest}"));
    admin.ok("certificate deny mallory");
    assert!(admin.ok("get csr mallory").contains("Denied"));

    // A program elsewhere gets a token that stands in a Secret.
    admin.ok("create serviceaccount robot");
    let program = Newcomer { cluster: &cluster, name: "robot" };
    let manifest = program.file("yaml");
    let secret = "apiVersion: v1\nkind: Secret\ntype: kubernetes.io/service-account-token\nmetadata:\n  name: robot\n  annotations:\n    kubernetes.io/service-account.name: robot\n";
    fs::write(&manifest, secret).expect("write a manifest");
    admin.ok(&format!("create -f {manifest}"));
    let token = "get secret robot -o jsonpath={.data.token}";
    let token = STANDARD.decode(admin.until(20, token, |out| !out.is_empty())).expect("base64");
    let proof = ["--token", std::str::from_utf8(&token).expect("a token is text")];
    let me = program.kubectl(&admin, &proof, "auth whoami -o jsonpath={.status.userInfo.username}");
    assert_eq!(me.out, "system:serviceaccount:default:robot", "{}", me.err);
}
