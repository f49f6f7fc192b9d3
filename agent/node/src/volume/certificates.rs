//! Gets and rotates the key and certificate of one `podCertificate` source (KEP-4317).
//!
//! Keys exist only in memory and in the volume's tmpfs. A restarted agent requests new ones at once and
//! serves the volume's files meanwhile, so that containers restart while the signer is away.
// Differs from Kubernetes: a request that was denied or failed is repeated after ten minutes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    PodCertificateRequest, PodCertificateRequestSpec, PodCertificateRequestStatus,
};
use k8s_openapi::api::core::v1::{Node, Pod, PodCertificateProjection, ServiceAccount};
use k8s_openapi::jiff::Timestamp;
use kijabi_client::{Key, message_of, watch};
use kijabi_common::backoff::{Backoff, jitter};
use kijabi_pki::pod_key::{PodKey, certificate_blocks};
use kube::api::{Api, ObjectMeta, PostParams};
use kube::runtime::watcher::{Config, Event};
use kube::{Client, Resource as _, ResourceExt as _};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::atomic;
use crate::blocking::blocking;
use crate::events::{EventType, Recorder};
use crate::time;

const RETRY: Backoff = Backoff { min: Duration::from_millis(200), max: Duration::from_secs(60) };
/// The wait after a refusal, and the delay from which a refresh counts as overdue.
const LONG_RETRY: Duration = Duration::from_secs(600);
/// A request that is not answered in this time is replaced.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1_800);
/// How often the wall clock is compared with a certificate's times: it may jump.
const CLOCK_POLL: Duration = Duration::from_secs(30);

/// One key at a time: RSA keys of many pods would take all cores.
static GENERATING: Semaphore = Semaphore::const_new(1);

/// The source's files, each with its path in the volume.
pub(super) type Credential = Vec<(String, Vec<u8>)>;

pub(super) struct Issuer {
    pub(super) client: Client,
    pub(super) events: Recorder,
    pub(super) pod: Arc<Pod>,
    pub(super) projection: PodCertificateProjection,
}

impl Issuer {
    /// Publishes each new credential, or why there is none, until dropped.
    pub(super) async fn run(self, volume: PathBuf, publish: impl Fn(Result<Credential, String>)) {
        let mut expiry = None;
        if let Some(present) = self.read_back(&volume) {
            expiry = present.iter().find_map(|(_, pem)| not_after(pem));
            publish(Ok(present));
        }
        loop {
            let (credential, status) = tokio::select! {
                issued = self.obtain(|why| publish(Err(why))) => issued,
                never = self.warn_of_delay(expiry) => match never {},
            };
            publish(Ok(credential));
            expiry = status.not_after.map(|at| at.0);
            until(status.begin_refresh_at.map_or(Timestamp::MIN, |at| at.0)).await;
        }
    }

    /// Of the bundle, the key and the chain.
    fn paths(&self) -> [Option<&String>; 3] {
        let it = &self.projection;
        [&it.credential_bundle_path, &it.key_path, &it.certificate_chain_path]
            .map(|path| path.as_ref().filter(|path| !path.is_empty()))
    }

    fn read_back(&self, volume: &Path) -> Option<Credential> {
        let paths = self.paths().into_iter().flatten();
        paths.map(|path| Some((path.clone(), atomic::read(volume, path)?))).collect()
    }

    fn warn(&self, reason: &str, message: &str) {
        self.events.pod(&self.pod, EventType::Warning, reason, message);
    }

    /// Repeats its events, which expire sooner than an outage may end.
    async fn warn_of_delay(&self, expiry: Option<Timestamp>) -> std::convert::Infallible {
        loop {
            sleep(LONG_RETRY).await;
            match expiry {
                Some(at) if at <= time::now() => {
                    self.warn("CertificateExpired", "PodCertificate expired");
                }
                Some(_) => {
                    self.warn("CertificateOverdueForRefresh", "PodCertificate refresh overdue");
                }
                None => {}
            }
        }
    }

    /// Tries until a certificate is issued.
    async fn obtain(&self, failed: impl Fn(String)) -> (Credential, PodCertificateRequestStatus) {
        let mut retries = RETRY.retries();
        let key = loop {
            let (turn, key_type) = (GENERATING.acquire().await, self.projection.key_type.clone());
            let generate = move || {
                let _turn = turn;
                PodKey::generate(&key_type).map_err(anyhow::Error::msg)
            };
            match blocking(generate).await {
                Ok(key) => break key,
                Err(why) => failed(why.to_string()),
            }
            sleep(LONG_RETRY).await;
        };
        loop {
            let answer = timeout(REPLY_TIMEOUT, self.request(&key)).await;
            let (why, wait) =
                match answer.unwrap_or_else(|_| Err("the signer did not answer".into())) {
                    Ok(answer) => match self.credential(&key, &answer) {
                        Ok(credential) => return (credential, answer.status.unwrap_or_default()),
                        Err(why) => (why, LONG_RETRY),
                    },
                    Err(why) => (why, retries.failed()),
                };
            tracing::info!(pod = %Key::of(&*self.pod), why, "no pod certificate yet");
            failed(why);
            sleep(wait).await;
        }
    }

    fn credential(
        &self,
        key: &PodKey,
        answer: &PodCertificateRequest,
    ) -> Result<Credential, String> {
        let status = answer.status.clone().unwrap_or_default();
        if let Some(refusal) = status.conditions.iter().flatten().find(|it| it.type_ != "Issued") {
            let verb = if refusal.type_ == "Denied" { "was denied" } else { "failed" };
            let (request, reason, message) = (Key::of(answer), &refusal.reason, &refusal.message);
            let why = format!(
                "PodCertificateRequest {request} {verb}, reason={reason:?}, message={message:?}"
            );
            self.warn(&refusal.type_, &why);
            return Err(why);
        }
        let chain = certificate_blocks(&status.certificate_chain.unwrap_or_default())?.concat();
        let contents = [key.pem.clone() + &chain, key.pem.clone(), chain];
        let files = self.paths().into_iter().zip(contents);
        Ok(files.filter_map(|(path, text)| Some((path?.clone(), text.into_bytes()))).collect())
    }

    /// Creates a request, and returns it once it has a condition. All of those are final.
    async fn request(&self, key: &PodKey) -> Result<PodCertificateRequest, String> {
        let api = Api::namespaced(self.client.clone(), &self.pod.namespace().unwrap_or_default());
        let created = async { api.create(&PostParams::default(), &self.object(key).await?).await };
        let own = created.await.map_err(|error| {
            format!("cannot create a PodCertificateRequest: {}", message_of(&error))
        })?;
        // A node may only list what it selects by its own name.
        let fields =
            format!("spec.nodeName={},spec.podName={}", own.spec.node_name, own.spec.pod_name);
        let mut events =
            watch::events("agent-pod-certificates", api, Config::default().fields(&fields));
        let mut is_listed = false;
        while let Some(event) = events.next().await {
            match event {
                Event::Init => is_listed = false,
                Event::InitApply(Ok(it)) | Event::Apply(Ok(it)) if it.uid() == own.uid() => {
                    if it.status.as_ref().and_then(|it| it.conditions.as_ref()?.first()).is_some() {
                        return Ok(it);
                    }
                    is_listed = true;
                }
                Event::Delete(Ok(it)) if it.uid() == own.uid() => break,
                Event::InitDone if !is_listed => break,
                _ => {}
            }
        }
        Err(format!("PodCertificateRequest {} was deleted without an answer", Key::of(&own)))
    }

    async fn object(&self, key: &PodKey) -> kube::Result<PodCertificateRequest> {
        let (pod, spec) = (Key::of(&*self.pod), self.pod.spec.as_ref());
        let node_name = spec.and_then(|it| it.node_name.clone()).unwrap_or_default();
        let service_account_name =
            spec.and_then(|it| it.service_account_name.clone()).unwrap_or_default();
        let node = Api::<Node>::all(self.client.clone()).get_metadata(&node_name).await?;
        let accounts = Api::<ServiceAccount>::namespaced(self.client.clone(), &pod.namespace);
        let account = accounts.get_metadata(&service_account_name).await?;
        Ok(PodCertificateRequest {
            metadata: ObjectMeta {
                generate_name: Some("req-".to_owned()),
                owner_references: self.pod.owner_ref(&()).map(|owner| vec![owner]),
                ..ObjectMeta::default()
            },
            spec: PodCertificateRequestSpec {
                signer_name: self.projection.signer_name.clone(),
                pod_name: pod.name,
                pod_uid: self.pod.uid().unwrap_or_default(),
                service_account_name,
                service_account_uid: account.uid().unwrap_or_default(),
                node_name,
                node_uid: node.uid().unwrap_or_default(),
                max_expiration_seconds: self.projection.max_expiration_seconds,
                stub_pkc_s10_request: ByteString(key.request.clone()),
                unverified_user_annotations: self.projection.user_annotations.clone(),
            },
            status: None,
        })
    }
}

/// Waits at least once, so that a clock that is far ahead causes no flood of requests.
async fn until(at: Timestamp) {
    loop {
        sleep(jitter(CLOCK_POLL, 1.0..2.0)).await;
        if time::now() >= at {
            return;
        }
    }
}

/// Of the first certificate in a file.
fn not_after(pem: &[u8]) -> Option<Timestamp> {
    let mut blocks = x509_parser::pem::Pem::iter_from_buffer(pem).map_while(Result::ok);
    let leaf = blocks.find(|block| block.label == "CERTIFICATE")?;
    Timestamp::from_second(leaf.parse_x509().ok()?.validity().not_after.timestamp()).ok()
}

#[cfg(test)]
#[path = "certificates_tests.rs"]
mod tests;
