//! Signs approved CertificateSigningRequests with the cluster CA. Its files are read for each
//! certificate, so a renewed CA needs no restart.

mod authority;
#[cfg(test)]
mod authority_tests;
mod plan;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition,
};
use k8s_openapi::jiff::SignedDuration;
use kijabi_client::time::now;
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_credentials::CertificateRequest;
use kube::Client;
use kube::api::{Api, PostParams};

use self::authority::{Authority, SigningPolicy};
use crate::csr::{self, FAILED, usages};
use crate::error::{Error, code_of};
use crate::worker::Reconcile;
use crate::{Context, worker};

/// The certificate authority that signs requests.
#[derive(Clone, Debug)]
pub struct ClusterSigning {
    /// Its certificate in PEM.
    pub cert_file: PathBuf,
    /// Its private key in PEM.
    pub key_file: PathBuf,
    /// The maximum lifetime of a certificate.
    pub duration: Duration,
}

impl ClusterSigning {
    /// Loads the CA from its files.
    async fn authority(&self) -> Result<Authority, String> {
        let (certificate, key) = (read(&self.cert_file).await?, read(&self.key_file).await?);
        let (cert_file, key_file) = (self.cert_file.display(), self.key_file.display());
        Authority::from_pem(&certificate, &key)
            .map_err(|error| format!("cannot sign with {cert_file} and {key_file}: {error}"))
    }

    /// Whether certificates can be signed at all.
    pub(crate) async fn check(&self) -> Result<(), String> {
        self.authority().await.map(drop)
    }
}

async fn read(path: &Path) -> Result<String, String> {
    let text = tokio::fs::read_to_string(path).await;
    text.map_err(|error| format!("cannot read {}: {error}", path.display()))
}

struct Signer {
    client: Client,
    requests: Arc<Cache<CertificateSigningRequest>>,
    signing: ClusterSigning,
}

pub(crate) fn start(context: &Context, signing: &ClusterSigning) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    let requests = caches.of::<CertificateSigningRequest>();
    requests.feed(&queue);
    let controller =
        Arc::new(Signer { client: context.client.clone(), requests, signing: signing.clone() });
    worker::spawn(context, caches, controller, queue, 1);
}

impl Reconcile for Signer {
    type Key = Key;
    const NAME: &'static str = "certificatesigningrequest-signing";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(csr) = self.requests.get(key).filter(|csr| plan::is_due(csr)) else {
            return Ok(None);
        };
        let Ok(request) = CertificateRequest::parse(&csr.spec.request.0) else { return Ok(None) };
        let mut answered = (*csr).clone();
        let status = answered.status.get_or_insert_default();
        match csr::check(&csr.spec.signer_name, &request, usages(&csr)) {
            Ok(()) => {
                let pem = self.sign(&csr, &request).await.map_err(Error::Retry)?;
                status.certificate = Some(ByteString(pem.into_bytes()));
            }
            Err(why) => {
                let conditions = status.conditions.get_or_insert_default();
                conditions.push(CertificateSigningRequestCondition {
                    type_: FAILED.into(),
                    status: "True".into(),
                    reason: Some("SignerValidationFailure".into()),
                    message: Some(why),
                    ..CertificateSigningRequestCondition::default()
                });
            }
        }
        let api: Api<CertificateSigningRequest> = Api::all(self.client.clone());
        match api.replace_status(&key.name, &PostParams::default(), &answered).await {
            // Deleted or modified: the watch requeues it.
            Err(error) if !matches!(code_of(&error), 404 | 409) => Err(error.into()),
            _ => Ok(None),
        }
    }
}

impl Signer {
    async fn sign(
        &self,
        csr: &CertificateSigningRequest,
        request: &CertificateRequest,
    ) -> Result<String, String> {
        let authority = self.signing.authority().await?;
        let most = SignedDuration::try_from(self.signing.duration).unwrap_or(SignedDuration::MAX);
        let lifetime = plan::lifetime(csr, most);
        authority.sign(request, &SigningPolicy { usages: usages(csr), lifetime, now: now() })
    }
}
