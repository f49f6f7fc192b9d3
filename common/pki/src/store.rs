//! The certificates of a store member, in kubeadm's `etcd/` directory.
//!
//! They have their own CA: any client of the store can read every Secret, and the cluster's CA
//! signs for many users who must not.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use super::issue::{Authority, CertSpec, Usage};
use super::{PkiError, files};

const FOLDER: &str = "etcd";
const CA: &str = "ca";
const SERVER: &str = "server";
const PEER: &str = "peer";
const CLIENT: &str = "healthcheck-client";

/// The files of one member.
#[derive(Clone, Debug)]
pub struct StorePki {
    dir: PathBuf,
}

impl StorePki {
    /// Opens the directory below `pki_dir` and generates whatever is missing or about to expire.
    pub fn ensure(pki_dir: &Path, member: &str, address: IpAddr) -> Result<Self, PkiError> {
        let dir = pki_dir.join(FOLDER);
        files::create_directory(&dir)?;
        let _lock = files::lock(&dir)?;
        let authority = Authority::ensure(&dir, CA, "etcd-ca")?;
        let mut names = vec![member.to_owned(), "localhost".into(), "127.0.0.1".into()];
        if !address.is_loopback() {
            names.push(address.to_string());
        }
        let both = |names| CertSpec {
            common_name: member.into(),
            organization: None,
            names,
            usage: Usage::Both,
        };
        authority.ensure_pair(&dir, SERVER, &both(names.clone()))?;
        authority.ensure_pair(&dir, PEER, &both(names))?;
        let client = CertSpec {
            common_name: "kube-etcd-healthcheck-client".into(),
            organization: None,
            names: Vec::new(),
            usage: Usage::Client,
        };
        authority.ensure_pair(&dir, CLIENT, &client)?;
        Ok(Self { dir })
    }

    /// The files below `pki_dir` as they are; nothing is read or created.
    pub fn at(pki_dir: &Path) -> Self {
        Self { dir: pki_dir.join(FOLDER) }
    }

    /// The serving certificate and key.
    pub fn server(&self) -> (PathBuf, PathBuf) {
        self.pair(SERVER)
    }

    /// The peer certificate and key.
    pub fn peer(&self) -> (PathBuf, PathBuf) {
        self.pair(PEER)
    }

    /// The certificate and key for direct clients of the store.
    pub fn client(&self) -> (PathBuf, PathBuf) {
        self.pair(CLIENT)
    }

    /// The CA certificate.
    pub fn ca(&self) -> PathBuf {
        self.dir.join(format!("{CA}.crt"))
    }

    fn pair(&self, stem: &str) -> (PathBuf, PathBuf) {
        (self.dir.join(format!("{stem}.crt")), self.dir.join(format!("{stem}.key")))
    }
}
