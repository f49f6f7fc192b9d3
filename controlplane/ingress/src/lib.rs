//! The built-in ingress controller, which serves the IngressClass `kijabi` on each control plane
//! machine. It is an ordinary API client, so another controller can replace it.
//!
//! Its ports are open only while there is an Ingress of its class, and no load balancer Service
//! claimed one of them first.
//!
//! ```text
//! class.rs                     the IngressClass, and what the administrator sets on it
//! annotations.rs, foreign.rs   what an Ingress asks for, and what is refused or ignored
//! snippet.rs, external_auth.rs headers and auth-url, with the variables of template.rs
//! site.rs, routes.rs           one Ingress compiled; all of them as a routing table
//! claims.rs                    which namespace had each host first
//! certificates.rs              the certificate for each host
//! serve.rs, connection.rs      connections of clients, and each client's share
//! proxies.rs                   the client behind a trusted proxy
//! request_line.rs              request lines that only nginx would take
//! forward.rs                   one request: path.rs, access.rs, rewrite.rs, headers.rs, buffer.rs
//! backends.rs, upstream.rs     a service's port → its pods; the request to one of them
//! status.rs, report.rs         an Ingress's addresses and events
//! outcomes.rs                  failed requests, for `kijabi why`
//! ```

mod access;
mod annotations;
mod backends;
mod body;
mod buffer;
mod certificates;
mod claims;
mod class;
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
mod proxies;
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
use kijabi_client::{Cache, Key};
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use kube::api::Api;
use kube::runtime::watcher;
use tokio::sync::Notify;

use self::backends::Backends;
use self::certificates::Certificates;
use self::claims::Claims;
use self::class::{CONTROLLER, ClassSettings, class_of};
use self::failure::Problem;
use self::forward::Forwarder;
use self::metrics::Meter;
use self::report::Reporter;
use self::routes::Routes;
use self::serve::Server;
use self::site::Compiled;
pub use crate::class::{CLASS, HSTS};

/// The minimum time between reconciliations.
const PAUSE: Duration = Duration::from_millis(50);
/// The retry interval for a port that is in use, and for a failed write of the class.
const RETRY: Duration = Duration::from_secs(10);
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
    /// The cluster's DNS domain, if it is known. It tells Services from outside names.
    pub domain: Option<String>,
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

/// Serves Ingresses until `shutdown`.
pub async fn run(options: Options, shutdown: Shutdown) -> Result<(), Error> {
    if options.ports == (0, 0) {
        shutdown.wait().await;
        return Ok(());
    }
    let watched = Watched::new(options.domain.clone());
    let certificates = Certificates::new()?;
    let (backends, https) = (watched.backends.clone(), options.ports.1);
    let forwarder = Forwarder::new(backends, certificates.clone(), https, shutdown.clone());
    let forwarder = Arc::new(forwarder);
    let mut reporter = Reporter::new(options.client.clone(), options.address, shutdown.clone());
    let (mut compiled, served) = (Vec::new(), parking_lot::Mutex::new(Vec::new()));
    let working = async {
        class::ensure(&options.client, RETRY).await;
        watched.follow_ingresses(&options.client, &shutdown).await;
        let (mut is_following, mut open) = (false, None::<Shutdown>);
        let mut claims = Claims::default();
        loop {
            let ours = watched.ours();
            if !is_following && !ours.is_empty() {
                watched.follow_others(&options.client, &shutdown).await;
                is_following = true;
            }
            let settings = watched.settings(forwarder.class());
            compiled = watched.compile(&ours, &compiled, &settings).await;
            served.lock().clone_from(&compiled);
            let class = watched.classes.get(&Key::new("", CLASS));
            claims = claims.next(&compiled, class.as_deref());
            let routes = Routes::new(&compiled, &claims, settings);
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
            let mut is_missing = obstacle.is_some() && !is_taken;
            if let Some(class) = &class {
                is_missing |= !claims.record(&options.client, class).await;
            }
            problems.extend(write_statuses(&options, &watched, &ours, obstacle.as_deref()).await);
            reporter.report(&compiled, &watched.strays(), problems);
            tokio::select! {
                () = watched.wake.notified() => tokio::time::sleep(PAUSE).await,
                () = tokio::time::sleep_until(clock::now() + RETRY), if is_missing => {}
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

    fn our_classes(&self) -> Vec<Arc<IngressClass>> {
        let mut all = self.classes.all();
        all.retain(|class| {
            class.spec.as_ref().and_then(|spec| spec.controller.as_deref()) == Some(CONTROLLER)
        });
        all
    }

    /// The Ingresses of a class that is this controller's.
    fn ours(&self) -> Vec<Arc<Ingress>> {
        let ours = self.our_classes();
        let ours: BTreeSet<&str> =
            ours.iter().filter_map(|it| it.metadata.name.as_deref()).collect();
        let mut all = self.ingresses.all();
        all.retain(|ingress| class_of(ingress).is_some_and(|class| ours.contains(class)));
        // The oldest Ingress wins a path and a certificate.
        all.sort_by_key(|it| it.metadata.creation_timestamp.as_ref().map(|at| at.0));
        all
    }

    /// The administrator's settings: `before` itself unless they have changed.
    fn settings(&self, before: Arc<ClassSettings>) -> Arc<ClassSettings> {
        let now = ClassSettings::read(&self.our_classes());
        if now == *before { before } else { Arc::new(now) }
    }

    /// The Ingresses whose class does not exist.
    fn strays(&self) -> Vec<Arc<Ingress>> {
        let mut all = self.ingresses.all();
        all.retain(|ingress| {
            // Some controllers serve the old annotation without any IngressClass.
            let has_field = ingress.spec.as_ref().is_some_and(|it| it.ingress_class_name.is_some());
            let status = ingress.status.as_ref().and_then(|it| it.load_balancer.as_ref());
            let has_address = status.is_some_and(|it| it.ingress.iter().flatten().count() > 0);
            (has_field || !has_address)
                && class_of(ingress).is_some_and(|it| self.classes.get(&Key::new("", it)).is_none())
        });
        all
    }

    /// Compiles the Ingresses that have changed since `before`.
    async fn compile(
        &self,
        ours: &[Arc<Ingress>],
        before: &[Arc<Compiled>],
        class: &Arc<ClassSettings>,
    ) -> Vec<Arc<Compiled>> {
        let before: BTreeMap<_, _> = before.iter().map(|it| (&it.site.key, it)).collect();
        let mut all = Vec::new();
        for ingress in ours {
            let key = Key::of(&**ingress);
            let meter = match before.get(&key) {
                Some(&known) if known.is_current(ingress, &self.secrets, class) => {
                    all.push(known.clone());
                    continue;
                }
                Some(known) => known.site.meter.clone(),
                None => Meter::new(key.clone()),
            };
            all.push(Arc::new(Compiled::new(ingress.clone(), &self.secrets, meter, class.clone())));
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
