//! The built-in ingress controller, which serves the IngressClass `kijabi` on each control plane
//! machine. It is an ordinary API client, so another controller can replace it.
//!
//! Its ports are open only while there is an Ingress of its class, and no load balancer Service
//! claimed one of them first.
//!
//! ```text
//! annotations.rs, foreign.rs   what an Ingress asks for, and what is refused or ignored
//! snippet.rs, external_auth.rs headers and auth-url, with the variables of template.rs
//! site.rs, routes.rs           one Ingress compiled; all of them as a routing table
//! certificates.rs              the certificate for each host
//! serve.rs, connection.rs      connections of clients, and each client's share
//! request_line.rs              request lines that only nginx would take
//! forward.rs                   one request: path.rs, access.rs, rewrite.rs, headers.rs, buffer.rs
//! backends.rs, upstream.rs     a service's port → its pods; the request to one of them
//! status.rs, report.rs         an Ingress's addresses and events
//! outcomes.rs                  failed requests, for `kijabi why`
//! ```

use kijabi_client::well_known::INGRESS_CLASS as OLD_CLASS;

mod access;
mod annotations;
mod backends;
mod body;
mod buffer;
mod certificates;
mod compat;
mod connection;
mod cors;
mod external_auth;
mod failure;
mod foreign;
mod forward;
mod headers;
mod htpasswd;
mod limits;
mod metrics;
mod outcomes;
mod path;
mod report;
mod request_line;
mod rewrite;
mod routes;
mod rule_stats;
mod serve;
mod site;
mod snippet;
mod status;
mod target;
mod template;
#[cfg(test)]
mod tests;
mod upstream;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kijabi_client::cache::spawn_watch;
use kijabi_client::{Cache, Key, message_of};
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use kube::api::{Api, ListParams, PostParams};
use kube::runtime::watcher;
use serde_json::json;
use tokio::sync::Notify;

use self::backends::Backends;
use self::certificates::Certificates;
use self::failure::Problem;
use self::forward::Forwarder;
use self::metrics::Meter;
use self::report::Reporter;
use self::routes::Routes;
use self::serve::Server;
use self::site::Compiled;
pub use crate::compat::run;

/// The IngressClass that is created if missing.
const CLASS: &str = "kijabi";
/// The `spec.controller` of the IngressClasses served here.
const CONTROLLER: &str = "kijabi/ingress";
/// The minimum time between reconciliations.
const PAUSE: Duration = Duration::from_millis(50);
/// The retry interval for a port that is in use.
const BIND_RETRY: Duration = Duration::from_secs(10);
const PORT_OF_SERVICE: &str = "a LoadBalancer Service had a port of the built-in ingress first; \
    if that is another ingress controller, name its class in ingressClassName";

/// What the controller needs to run.
#[derive(Clone)]
pub struct Options {
    /// The client to reach the API with.
    pub client: kube::Client,
    /// This machine's address, for the status of Ingresses.
    pub address: IpAddr,
    /// Ports for HTTP and HTTPS; 0 disables one.
    pub ports: (u16, u16),
}

impl std::fmt::Debug for Options {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Options")
            .field("address", &self.address)
            .field("ports", &self.ports)
            .finish_non_exhaustive()
    }
}

/// Why the controller could not run.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The default certificate could not be generated.
    #[error("cannot create a certificate: {0}")]
    Certificate(String),
}

/// What the controller watches.
struct Watched {
    classes: Arc<Cache<IngressClass>>,
    ingresses: Arc<Cache<Ingress>>,
    secrets: Arc<Cache<Secret>>,
    backends: Backends,
    wake: Arc<Notify>,
}

/// Serves Ingresses until `shutdown`. The cluster's DNS domain tells Services from outside names.
pub async fn run_in_domain(
    options: Options,
    domain: Option<String>,
    shutdown: Shutdown,
) -> Result<(), Error> {
    if options.ports == (0, 0) {
        shutdown.wait().await;
        return Ok(());
    }
    let watched = Watched::new(domain);
    let certificates = Certificates::new()?;
    let (backends, https) = (watched.backends.clone(), options.ports.1);
    let forwarder = Forwarder::new(backends, certificates.clone(), https, shutdown.clone());
    let forwarder = Arc::new(forwarder);
    let mut reporter = Reporter::new(options.client.clone(), options.address, shutdown.clone());
    let (mut compiled, served) = (Vec::new(), parking_lot::Mutex::new(Vec::new()));
    let working = async {
        ensure_class(&options.client).await;
        watched.follow_ingresses(&options.client, &shutdown).await;
        let (mut is_following, mut open) = (false, None::<Shutdown>);
        loop {
            let ours = watched.ours();
            if !is_following && !ours.is_empty() {
                watched.follow_others(&options.client, &shutdown).await;
                is_following = true;
            }
            compiled = watched.compile(&ours, &compiled).await;
            served.lock().clone_from(&compiled);
            let mut routes = Routes::new(&compiled);
            routes.sends_hsts = watched.is_on(annotations::HSTS);
            let all = ours.iter().map(AsRef::as_ref);
            let mut problems = certificates.follow(all, &watched.secrets, &routes);
            problems.extend_from_slice(&routes.problems);
            forwarder.follow(routes);
            let is_taken = watched.backends.services.all().iter().any(|it| has_our_port(it));
            let mut obstacle = is_taken.then(|| PORT_OF_SERVICE.to_owned());
            if ours.is_empty() || is_taken {
                open.take().inspect(Shutdown::trigger);
            } else if open.is_none() {
                let stop = shutdown.child();
                let server = Server::new(forwarder.clone(), certificates.clone(), stop.clone());
                obstacle = listen(&server, options.ports).await.err();
                open = obstacle.is_none().then_some(stop);
            }
            problems.extend(write_statuses(&options, &watched, &ours, obstacle.as_deref()).await);
            reporter.report(&compiled, &watched.for_absent_traefik(), problems);
            let is_missing = obstacle.is_some() && !is_taken;
            tokio::select! {
                () = watched.wake.notified() => tokio::time::sleep(PAUSE).await,
                () = tokio::time::sleep_until(clock::now() + BIND_RETRY), if is_missing => {}
                () = tokio::time::sleep(report::REPEAT) => {}
            }
        }
    };
    tokio::select! {
        () = shutdown.wait() => Ok(()),
        () = working => Ok(()),
        () = outcomes::report(&options.client, &served) => Ok(()),
    }
}

/// Adds this machine's address to each Ingress, or removes it if there is an `obstacle`.
async fn write_statuses(
    options: &Options,
    watched: &Watched,
    ingresses: &[Arc<Ingress>],
    obstacle: Option<&str>,
) -> Vec<Problem> {
    let (machines, mut problems) = (watched.machines(), Vec::new());
    for ingress in ingresses {
        let wanted = if let Some(why) = obstacle {
            let message = format!("not served at {}: {why}", options.address);
            problems.push(Problem::new(&Key::of(&**ingress), "PortTaken", message));
            status::without(ingress, options.address)
        } else {
            status::addresses(ingress, options.address, &machines)
        };
        if let Some(wanted) = wanted {
            status::write(&options.client, ingress, &wanted).await;
        }
    }
    problems
}

/// Whether the controller for load balancers has given a Service one of the ports.
fn has_our_port(service: &Service) -> bool {
    let mut conditions = service.status.iter().flat_map(|it| it.conditions.iter().flatten());
    conditions.any(|it| it.type_ == "kijabi.io/IngressPorts")
}

/// Opens all ports or none.
async fn listen(server: &Server, (http, https): (u16, u16)) -> Result<(), String> {
    let mut listeners = Vec::new();
    for (port, is_tls) in [(http, false), (https, true)].into_iter().filter(|(port, _)| *port > 0) {
        let listener = Server::listen(port).await;
        let listener =
            listener.map_err(|error| format!("cannot listen on port {port}: {error}"))?;
        listeners.push((listener, is_tls));
    }
    for (listener, is_tls) in listeners {
        tasks::spawn("ingress", server.clone().serve(listener, is_tls));
    }
    Ok(())
}

/// Creates the IngressClass, as the default unless there already is one.
async fn ensure_class(client: &kube::Client) {
    let api: Api<IngressClass> = Api::all(client.clone());
    let annotation = "ingressclass.kubernetes.io/is-default-class";
    let is_default = |class: &IngressClass| {
        let notes = class.metadata.annotations.as_ref();
        notes.and_then(|notes| notes.get(annotation)).is_some_and(|it| it == "true")
    };
    loop {
        let made = async {
            // The newest default class wins, and this one must not displace another.
            let is_first = !api.list(&ListParams::default()).await?.items.iter().any(is_default);
            // Browsers remember HSTS for a year, so no upgrade adds it to an existing class.
            let notes = json!({annotation: is_first.to_string(), annotations::HSTS: "true"});
            let class = json!({"metadata": {"name": CLASS, "annotations": notes},
                "spec": {"controller": CONTROLLER}});
            let class = kijabi_client::json::decode(&class).expect("it is an IngressClass");
            api.create(&PostParams::default(), &class).await
        };
        match made.await {
            Ok(_) => return,
            Err(kube::Error::Api(status)) if status.code == 409 => return,
            Err(error) => {
                let error = message_of(&error);
                tracing::debug!(error, "the IngressClass is not there yet");
                tokio::time::sleep(BIND_RETRY).await;
            }
        }
    }
}

impl Watched {
    fn new(cluster_domain: Option<String>) -> Self {
        let mut backends = Backends::new();
        backends.cluster_domain = cluster_domain.map(Arc::from);
        Self {
            classes: Cache::new(&[]),
            ingresses: Cache::new(&[]),
            secrets: Cache::new(&[]),
            backends,
            wake: Arc::new(Notify::new()),
        }
    }

    /// The Ingresses of a class that is this controller's.
    fn ours(&self) -> Vec<Arc<Ingress>> {
        let classes = self.classes.all();
        let ours = classes.iter().filter(|class| {
            class.spec.as_ref().and_then(|spec| spec.controller.as_deref()) == Some(CONTROLLER)
        });
        let ours: BTreeSet<&str> = ours.filter_map(|it| it.metadata.name.as_deref()).collect();
        let mut all = self.ingresses.all();
        all.retain(|ingress| class_of(ingress).is_some_and(|class| ours.contains(class)));
        // The oldest Ingress wins a host and its certificate.
        all.sort_by_key(|it| it.metadata.creation_timestamp.as_ref().map(|at| at.0));
        all
    }

    /// Whether the administrator has set this annotation of the class.
    fn is_on(&self, annotation: &str) -> bool {
        let class = self.classes.get(&Key::new("", CLASS));
        let notes = class.as_ref().and_then(|it| it.metadata.annotations.as_ref());
        notes.and_then(|it| it.get(annotation)).is_some_and(|it| it == "true")
    }

    /// The Ingresses of k3s' class, unless there is such a class.
    fn for_absent_traefik(&self) -> Vec<Arc<Ingress>> {
        let is_absent = self.classes.get(&Key::new("", "traefik")).is_none();
        let mut all = self.ingresses.all();
        all.retain(|ingress| is_absent && class_of(ingress) == Some("traefik"));
        all
    }

    /// Compiles the Ingresses that have changed since `before`.
    async fn compile(&self, ours: &[Arc<Ingress>], before: &[Arc<Compiled>]) -> Vec<Arc<Compiled>> {
        let before: BTreeMap<_, _> = before.iter().map(|it| (&it.site.key, it)).collect();
        let (mut all, may_pass) = (Vec::new(), self.is_on(annotations::PASSTHROUGH));
        for ingress in ours {
            let key = Key::of(&**ingress);
            let meter = match before.get(&key) {
                Some(&known)
                    if known.may_pass == may_pass && known.is_current(ingress, &self.secrets) =>
                {
                    all.push(known.clone());
                    continue;
                }
                Some(known) => known.site.meter.clone(),
                None => Meter::new(key.clone()),
            };
            all.push(Arc::new(Compiled::new(ingress.clone(), &self.secrets, meter, may_pass)));
            tokio::task::yield_now().await;
        }
        all
    }

    async fn follow_ingresses(&self, client: &kube::Client, shutdown: &Shutdown) {
        let wake = self.wake.clone();
        self.classes.subscribe(move |_| wake.notify_one());
        let wake = self.wake.clone();
        self.ingresses.subscribe(move |_| wake.notify_one());
        let config = watcher::Config::default;
        let stop = || shutdown.clone();
        let api = Api::all(client.clone());
        spawn_watch("ingress-classes", api, config(), self.classes.clone(), stop());
        let api = Api::all(client.clone());
        spawn_watch("ingress-ingresses", api, config(), self.ingresses.clone(), stop());
        self.classes.wait_synced().await;
        self.ingresses.wait_synced().await;
    }

    /// Starts the watches that are needed only once there is an Ingress.
    async fn follow_others(&self, client: &kube::Client, shutdown: &Shutdown) {
        let wake = self.wake.clone();
        self.secrets.subscribe(move |_| wake.notify_one());
        let config = watcher::Config::default;
        let stop = || shutdown.clone();
        let api = Api::all(client.clone());
        // Certificates and users may be in Secrets of any type but these, which are many and large.
        let usable =
            config().fields("type!=helm.sh/release.v1,type!=kubernetes.io/service-account-token");
        spawn_watch("ingress-secrets", api, usable, self.secrets.clone(), stop());
        let api = Api::all(client.clone());
        let Backends { services, slices, .. } = &self.backends;
        let wake = self.wake.clone();
        services.subscribe(move |change| {
            if change.old.iter().chain(&change.new).any(|it| has_our_port(it)) {
                wake.notify_one();
            }
        });
        spawn_watch("ingress-services", api, config(), services.clone(), stop());
        let api = Api::all(client.clone());
        spawn_watch("ingress-endpointslices", api, config(), slices.clone(), stop());
        self.secrets.wait_synced().await;
        services.wait_synced().await;
        slices.wait_synced().await;
    }

    /// The machines with an API server: those run this controller, too.
    fn machines(&self) -> BTreeSet<IpAddr> {
        let slice = self.backends.slices.get(&Key::new("default", "kubernetes"));
        let endpoints = slice.iter().flat_map(|slice| slice.endpoints.iter().flatten());
        endpoints.flat_map(|it| &it.addresses).filter_map(|it| it.parse().ok()).collect()
    }
}

fn class_of(ingress: &Ingress) -> Option<&str> {
    let class = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_deref());
    let old = ingress.metadata.annotations.as_ref().and_then(|all| all.get(OLD_CLASS));
    class.or(old.map(String::as_str))
}
