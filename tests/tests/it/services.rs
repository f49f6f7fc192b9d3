//! Services as programs in pods and on nodes reach them, and volumes that outlive pods: a lab of two
//! machines.

use std::process::Output;
use std::time::Duration;

use kijabi_tests::lab::Lab;
use kijabi_tests::poll;

/// The manifest of everything that the tests here ask.
const OBJECTS: &str = include_str!("services.yaml");
/// What is applied later, one document after the other.
const MORE: &str = include_str!("network.yaml");
const POOLS: &str = include_str!("../../../examples/load-balancer.yaml");
const MASTER: &str = "m-k8s";
const WORKER: &str = "w1-k8s";

/// The lab and a pod in it that runs what it is sent.
struct Net {
    lab: Lab,
    asks: String,
}

fn text(output: &Output) -> String {
    let (out, err) = (&output.stdout, &output.stderr);
    format!("{}{}", String::from_utf8_lossy(out), String::from_utf8_lossy(err))
}

impl Net {
    fn start() -> Self {
        let lab = Lab::start(1, 1);
        for machine in [MASTER, WORKER] {
            let image = ["kijabi", "demo-image", "--data-dir", &lab.data(machine)];
            let output = lab.run(machine, &image);
            assert!(output.status.success(), "{}", text(&output));
        }
        let manifest = format!("{}/objects.yaml", lab.data(MASTER));
        std::fs::write(&manifest, OBJECTS).unwrap();
        lab.kubectl(MASTER, &format!("apply -f {manifest}")).unwrap();
        let mut net = Self { lab, asks: String::new() };
        let pods = "get pods -o jsonpath={range.items[*]}{.status.phase}{\"\\n\"}{end}";
        net.until(pods, |out| out.matches("Running").count() == 3);
        net.asks = net.get("pod asks", ".status.podIP");
        net
    }

    /// Runs kubectl until its output is as wanted.
    fn until(&self, arguments: &str, wanted: impl Fn(&str) -> bool) -> String {
        poll::eventually(&format!("kubectl {arguments}"), Duration::from_secs(60), || {
            let out = self.lab.kubectl(MASTER, arguments)?;
            if wanted(&out) { Ok(out) } else { Err(out) }
        })
    }

    /// A field of an object.
    fn get(&self, object: &str, field: &str) -> String {
        self.until(&format!("get {object} -o jsonpath={{{field}}}"), |out| !out.is_empty())
    }

    fn apply(&self, text: &str) {
        let file = format!("{}/more.yaml", self.lab.data(MASTER));
        std::fs::write(&file, text).unwrap();
        let applied = || self.lab.kubectl(MASTER, &format!("apply -f {file}"));
        // Custom resources are served a moment after they are defined.
        poll::eventually("objects are applied", Duration::from_secs(30), applied);
    }

    /// What a shell in a pod says.
    fn in_pod(&self, script: &str) -> String {
        let url = format!("http://{}/cgi-bin/run", self.asks);
        let curl = ["curl", "-sS", "--max-time", "30", "--data-binary", script, &url];
        text(&self.lab.run(WORKER, &curl))
    }

    /// What a shell on a machine says.
    fn on(&self, machine: &str, script: &str) -> String {
        text(&self.lab.run(machine, &["sh", "-c", script]))
    }
}

fn eventually(
    what: &str,
    mut ask: impl FnMut() -> String,
    wanted: impl Fn(&str) -> bool,
) -> String {
    poll::eventually(what, Duration::from_secs(30), || {
        let said = ask();
        if wanted(&said) { Ok(said) } else { Err(said) }
    })
}

#[test]
fn pods_and_nodes_reach_services() {
    let net = Net::start();
    every_endpoint_answers_everybody(&net);
    names_lead_there(&net);
    a_pod_reaches_itself_and_the_api(&net);
    who_asks_from_outside_is_known_where_it_must_be(&net);
    policies_say_who_reaches_a_pod(&net);
    others_come_by_an_ingress_or_a_load_balancer(&net);
    what_has_no_endpoint_is_refused_and_what_is_gone_is_forgotten(&net);
    data_outlives_pods_and_agents(&net);
}

fn every_endpoint_answers_everybody(net: &Net) {
    let address = net.get("service web", ".spec.clusterIP");
    let both = |said: &str| said.contains("web-there") && said.contains("web-here");
    let twenty = |url: &str| format!("for i in $(seq 20); do curl -sS -m 2 http://{url}/; done");
    eventually("both pods by the service, from a pod", || net.in_pod(&twenty(&address)), both);
    let places = [&address, "192.168.1.10:30080", "192.168.1.101:30080", "127.0.0.1:30080"];
    for (machine, place) in [MASTER, WORKER].into_iter().flat_map(|it| places.map(|to| (it, to))) {
        let what = format!("both pods at {place} from {machine}");
        eventually(&what, || net.on(machine, &twenty(place)), both);
    }
    let sticky = twenty(&net.get("service sticky", ".spec.clusterIP"));
    let one = |said: &str| said.contains("web-") && !said.contains("curl");
    let said = eventually("a service that remembers", || net.in_pod(&sticky), one);
    assert!(!both(&said), "{said}");
}

fn names_lead_there(net: &Net) {
    let address = net.get("service web", ".spec.clusterIP");
    let hosts = |name: &str| net.in_pod(&format!("getent ahostsv4 {name} | grep STREAM"));
    for name in ["web", "web.default", "web.default.svc.cluster.local"] {
        eventually(name, || hosts(name), |said| said.starts_with(&address));
    }
    let both = |said: &str| said.matches("172.16.").count() == 2;
    eventually("each pod of a service without an address", || hosts("peers"), both);
    let back = || net.in_pod(&format!("getent hosts {address}"));
    eventually("the name of an address", back, |said| {
        said.contains("web.default.svc.cluster.local")
    });
    assert_eq!(net.get("service kube-dns -n kube-system", ".spec.clusterIP"), "10.96.0.10");

    // Manually managed endpoints work like a selector.
    let pod = net.get("pod web-there", ".status.podIP");
    let endpoints = format!(
        "{{apiVersion: v1, kind: Endpoints, metadata: {{name: by-hand}}, \
          subsets: [{{addresses: [{{ip: {pod}}}], ports: [{{port: 80}}]}}]}}"
    );
    let file = format!("{}/endpoints.yaml", net.lab.data(MASTER));
    std::fs::write(&file, endpoints).unwrap();
    net.lab.kubectl(MASTER, &format!("apply -f {file}")).unwrap();
    let by_hand = || net.in_pod("curl -sS -m 2 http://by-hand/");
    eventually("an endpoint made by hand", by_hand, |said| said.trim() == "web-there");
}

fn a_pod_reaches_itself_and_the_api(net: &Net) {
    let own = net.get("service asks", ".spec.clusterIP");
    let itself = || net.in_pod(&format!("curl -sS -m 2 http://{own}/"));
    eventually("the pod itself by its service", itself, |said| said.trim() == "asks");
    // Whoever has no certificate is answered all the same.
    let said = net.in_pod("curl -sS -m 5 -k https://$KUBERNETES_SERVICE_HOST/version");
    assert!(said.contains("gitVersion"), "{said}");
}

fn who_asks_from_outside_is_known_where_it_must_be(net: &Net) {
    let from = |machine: &str, to: &str| {
        net.on(machine, &format!("curl -sS -m 2 http://{to}:30081/cgi-bin/from"))
    };
    // Of two machines, the worker has the pod.
    let known = || from(MASTER, "192.168.1.101");
    eventually("the address of who asks", known, |said| said.contains("192.168.1.10]"));
    let master = || from(WORKER, "192.168.1.10");
    eventually("nothing where there is no pod", master, |said| said.contains("timed out"));
}

/// A document of [`MORE`] by its name.
fn more(name: &str) -> &'static str {
    let named = format!("metadata: {{name: {name}}}");
    MORE.split("---").find(|text| text.contains(&named)).unwrap()
}

fn policies_say_who_reaches_a_pod(net: &Net) {
    let pods = ["web-here", "web-there"]
        .map(|name| (name, net.get(&format!("pod {name}"), ".status.podIP")));
    let ask = |address: &str| format!("curl -sS -m 1 http://{address}/");
    let everywhere = |why: &str, is_open: bool| {
        for (name, address) in &pods {
            let what = format!("{name} from a pod: {why}");
            eventually(
                &what,
                || net.in_pod(&ask(address)),
                |said| {
                    if is_open { said.trim() == *name } else { said.contains("timed out") }
                },
            );
        }
    };
    everywhere("no policy", true);
    net.apply(more("nobody"));
    everywhere("nobody may ask", false);
    // Its own node always may, or no probe would succeed.
    assert_eq!(net.on(WORKER, &ask(&pods[0].1)).trim(), "web-here");
    net.apply(more("those-who-ask"));
    everywhere("it may ask", true);
    let other = || net.on(MASTER, &ask(&pods[0].1));
    eventually("from another node", other, |said| said.contains("timed out"));
    net.apply(more("nowhere"));
    everywhere("it may go nowhere", false);
    net.lab.kubectl(MASTER, "delete networkpolicy --all").unwrap();
    everywhere("no policy any more", true);
}

fn others_come_by_an_ingress_or_a_load_balancer(net: &Net) {
    net.apply(more("web"));
    let outside = |url: &str| {
        let curl = ["curl", "-sSk", "-m", "2", "-H", "Host: web.example", url];
        text(&net.lab.run_outside(&curl))
    };
    for url in ["http://192.168.1.10/", "https://192.168.1.10/"] {
        eventually(url, || outside(url), |said| said.starts_with("web-"));
    }
    let shown = "get ingress web -o jsonpath={.status.loadBalancer.ingress[*].ip}";
    net.until(shown, |out| out == "192.168.1.10");

    net.apply(POOLS);
    net.apply(more("balanced"));
    let address = net.get("service balanced", ".status.loadBalancer.ingress[0].ip");
    assert_eq!(address, "192.168.1.240");
    let url = format!("http://{address}/");
    eventually(&url, || outside(&url), |said| said.starts_with("web-"));
    // Another node takes over when the one is gone that answers.
    let node = net.get("service balanced", r".metadata.annotations.kijabi/announced-by");
    let exclude = "node.kubernetes.io/exclude-from-external-load-balancers=";
    net.lab.kubectl(MASTER, &format!("label node {node} {exclude}")).unwrap();
    let next = r"get service balanced -o jsonpath={.metadata.annotations.kijabi/announced-by}";
    net.until(next, |out| out != node && !out.is_empty());
    eventually(&url, || outside(&url), |said| said.starts_with("web-"));
    net.lab.kubectl(MASTER, "delete service balanced").unwrap();
}

fn what_has_no_endpoint_is_refused_and_what_is_gone_is_forgotten(net: &Net) {
    let ask = format!("curl -sS -m 2 http://{}/", net.get("service empty", ".spec.clusterIP"));
    // curl's number for a connection that was refused, not one that took too long.
    let refused = |said: &str| said.contains("(7)");
    eventually("no endpoint, from a pod", || net.in_pod(&ask), refused);
    eventually("no endpoint, from a node", || net.on(MASTER, &ask), refused);
    net.lab.kubectl(MASTER, "delete service web sticky").unwrap();
    for machine in [MASTER, WORKER] {
        let rules = || net.on(machine, "nft list ruleset");
        eventually("no rule of a deleted service", rules, |said| {
            let is_left =
                ["default/web", "default/sticky", "30080"].iter().any(|it| said.contains(it));
            said.contains("default/asks") && !is_left
        });
    }
}

/// A StatefulSet on the worker whose pod adds a line to a file each time it starts.
const STATEFUL_SET: &str = "apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 0
      nodeSelector: {kubernetes.io/hostname: w1-k8s}
      securityContext: {runAsUser: 1000, fsGroup: 2000}
      containers:
      - name: c
        image: localhost/echo-hname:v1
        command: [/bin/sh, -c, '/bin/busybox echo started >>/data/log; exec /bin/busybox httpd -f -p 8080 -h /data']
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
";

fn data_outlives_pods_and_agents(net: &Net) {
    let file = format!("{}/db.yaml", net.lab.data(MASTER));
    std::fs::write(&file, STATEFUL_SET).unwrap();
    net.lab.kubectl(MASTER, &format!("apply -f {file}")).unwrap();
    let started = |times: usize| {
        let log = || {
            let ip = net.lab.kubectl(MASTER, "get pod db-0 -o jsonpath={.status.podIP}");
            ip.map_or_else(|why| why, |ip| net.on(WORKER, &format!("curl -sS -m 2 {ip}:8080/log")))
        };
        eventually(&format!("{times} starts in the log"), log, |said| {
            said.matches("started").count() == times
        });
    };
    started(1);
    net.lab.kubectl(MASTER, "delete pod db-0 --wait=false").unwrap();
    started(2);
    net.lab.signal(WORKER, "KILL");
    net.lab.ok(&["start", WORKER]);
    net.lab.kubectl(MASTER, "delete pod db-0 --wait=false").unwrap();
    started(3);
    // The claim goes when its pod is gone, and the data with it.
    let folders = format!("ls {}/agent/volumes", net.lab.data(WORKER));
    assert!(net.on(WORKER, &folders).starts_with("pvc-"));
    net.lab.kubectl(MASTER, "delete statefulset/db pvc/data-db-0 --wait=false").unwrap();
    net.until("get persistentvolumes,persistentvolumeclaims -o name", str::is_empty);
    assert_eq!(net.on(WORKER, &folders), "");
}
