"""A newcomer's first hour, by the manual, on a stock Debian 13 that already has ufw and Docker at work."""

import json
import time

import pytest
import yaml

from harness import Api, Kubectl, container, debian, eventually, images, pod
from harness.charts import helm, push_postgres
from harness.lab import ROOT, run
from harness.network import expose
from harness.objects import named, replicated
from harness.own_lab import third_party
from harness.pages import example
from harness.pods import container_status
from harness.private_node import empty_machine
from harness.servers import Servers
from harness.token_registry import PASSWORD, USER, TokenRegistry
from vm import stock
from vm.stock import ADDRESS, NAME, ROUTER

SITE, ROWS = "chart-example.local", 1000
# Longer than two periods of the chart's liveness probe, and shorter than its three.
SLOW_SERVER = "echo hello >/tmp/index.html; sleep 22; exec httpd -f -p 80 -h /tmp"


def curl(*arguments):
    return run("curl", "-sSf", "-m", "30", "--noproxy", "*", *arguments)


class FirstHour:
    def __init__(self, servers, registry):
        self.servers, self.registry, self.host = servers, registry, stock.Stock(servers)

    def prepare_the_host(self):
        host = self.host
        assert host.run("stat -fc %T /sys/fs/cgroup") == "cgroup2fs\n"
        assert "nameserver 127.0.0.53" in host.run("cat /etc/resolv.conf")
        host.run("for port in 22 80 443 6443; do ufw allow $port/tcp; done; ufw --force enable")
        host.run("docker load", images.archive("neighbour:1", {"tmp/index.html": b"neighbour"}))
        host.run("docker run -d --name neighbour --restart always -p 8080:80 neighbour:1 httpd -f -h /tmp")
        assert host.run("docker exec neighbour cat /proc/1/attr/current") == "docker-default (enforce)\n"

    def check_docker(self):
        """Returns when its container was started."""
        eventually(lambda: curl(f"http://{ADDRESS}:8080") == "neighbour", pause=1)
        assert ADDRESS in self.host.run(f"docker exec neighbour nslookup -type=a {NAME}.example {ROUTER}")
        assert "Status: active" in self.host.run("ufw status")
        return self.host.run("docker inspect -f {{.State.StartedAt}} neighbour")

    def install(self, package):
        self.host.write(package.name, package.read_bytes())
        assert " Ready " in self.host.paste(example("install.md", "sh", "apt install"))
        self.api = Api(self.servers.file("admin.conf", self.host.run("cat /etc/kubernetes/admin.conf")))
        mirrors = {"docker.io": {"endpoint": [f"http://{self.registry.address}"]}}
        configs = {self.registry.address: {"auth": {"username": USER, "password": PASSWORD}}}
        self.host.write(
            "/etc/kijabi/registries.yaml", yaml.dump({"mirrors": mirrors, "configs": configs}).encode()
        )
        self.host.run("systemctl restart kijabi")
        self.wait_healthy()

    def wait_healthy(self):
        eventually(lambda: self.host.run("kijabi status"), "a healthy status", pause=2)

    def install_the_chart(self):
        """Only its Ingress is turned on."""
        chart = self.servers.directory / "web"
        helm(self.api, "create", chart)
        version = yaml.safe_load((chart / "Chart.yaml").read_text())["appVersion"]
        images.push(f"nginx:{version}", Cmd=["sh", "-c", SLOW_SERVER])
        cert, key = self.servers.certificate(SITE)
        Kubectl(self.api)(f"create secret tls site --cert {cert} --key {key}")
        values = {"ingress": {"enabled": True, "tls": [{"hosts": [SITE], "secretName": "site"}]}}
        values = self.servers.file("values.json", values)
        helm(self.api, "install", "web", chart, f"--values={values}")
        [name] = eventually(lambda: self.api.pods.names(labelSelector="app.kubernetes.io/name=web"))
        assert container_status(self.api.pods.wait_condition(name, "Ready"), "web")["restartCount"] == 0
        assert "(enforce)" in self.api.exec(name, "cat /proc/1/attr/current")
        assert "library/nginx" in self.registry.granted

    def install_the_database(self):
        push_postgres("postgres:1")
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        self.api.persistentvolumeclaims.create(named("db", spec=claim))
        variables = {"PGDATA": "/data/pg", "POSTGRES_PASSWORD": "secret"}
        main = {
            "name": "main",
            "image": "postgres:1",
            "volumeMounts": [
                {"name": "data", "mountPath": "/data"},
                {"name": "socket", "mountPath": "/var/run/postgresql"},
            ],
        }
        main["env"] = [{"name": name, "value": value} for name, value in variables.items()]
        data = {"name": "data", "persistentVolumeClaim": {"claimName": "db"}}
        spec = {"volumes": [data, {"name": "socket", "emptyDir": {}}]}
        spec |= {"securityContext": {"runAsUser": 999, "fsGroup": 999}, "terminationGracePeriodSeconds": 30}
        self.api.create(replicated("StatefulSet", "db", 1, main, **spec))
        expose(self.api, "db", selector={"app": "db"}, ports=[{"port": 5432}])
        self.api.start(pod("client", container(image="postgres:1")))
        table = f"create table if not exists numbers as select generate_series(1, {ROWS}) n"
        eventually(lambda: self.api.exec("client", self.psql(table)), pause=2)

    def psql(self, statement):
        return f"PGPASSWORD=secret PGCONNECT_TIMEOUT=30 psql -h db -U postgres -Atc '{statement}'"

    def check_the_cluster(self, name):
        """A new pod starts, gets the network's answer for the host's name and finds the rows."""
        self.wait_healthy()
        site = ["--cacert", self.servers.ca, "--resolve", f"{SITE}:443:{ADDRESS}", f"https://{SITE}"]
        eventually(lambda: curl(*site) == "hello\n", pause=1)
        self.api.start(pod(name, container(image="postgres:1", imagePullPolicy="Always")))
        assert ADDRESS in self.api.exec(name, f"nslookup -type=a {NAME}.example.")
        count = self.psql("select count(*) from numbers")
        assert eventually(lambda: self.api.exec(name, count), pause=2) == f"{ROWS}\n"
        self.api.pods.delete(name)

    def database_container(self):
        return container_status(self.api.pods.get("db-0"))["containerID"]

    def upgrade(self):
        """The host's containerd is restarted by its package, and the node's by Kijabi."""
        self.host.upgrade()
        programs = "for pid in $(pgrep -x containerd); do readlink /proc/$pid/exe; done"
        eventually(
            lambda: self.host.run(programs) == "/usr/bin/containerd\n" * 2, "a new containerd", pause=2
        )

    def purge(self):
        self.host.paste(example("install.md", "sh", "apt purge"))
        assert "kijabi" not in self.host.run("nft list ruleset; ls /usr/bin; systemctl list-unit-files")
        assert not {"postgres", "kijabi"} & set(self.host.run("ps -eo comm").split())

    def run_the_compose_example(self, image):
        """After the purge, because a control plane machine has the port 2379."""
        self.host.write(image.name, image.read_bytes())
        text = (ROOT / "examples/store/compose.yaml").read_text()
        self.host.write("compose.yaml", text.encode())
        [command] = [line.lstrip("# ") for line in text.splitlines() if "docker compose up" in line]
        self.host.run(f"{command}\ndocker compose exec -T m1 kijabi kv put color red")
        self.host.run("docker compose down; docker compose up --wait")
        assert "red" in self.host.run("docker compose exec -T m3 kijabi kv get color").split()
        health = (
            "import urllib.request as it; print(it.urlopen('http://127.0.0.1:22379/health').read().decode())"
        )
        assert json.loads(self.host.run("python3", health.encode()))["health"] == "true"


@pytest.fixture
def hour(dist, monkeypatch):
    third_party("bin/helm")
    debian.unpack()
    with Servers() as servers:
        [package] = dist.glob("kijabi_*_amd64.deb")
        stock.build(servers.directory, package)
        servers.enter_context(empty_machine())
        stock.link()
        record = f"--host-record={NAME}.example,{ADDRESS}"
        servers.spawn(
            "dnsmasq", "-k", "--conf-file=/dev/null", "--pid-file=", "--no-resolv", "--no-hosts", record
        )
        registry = servers.enter_context(TokenRegistry(ROUTER))
        monkeypatch.setattr(images, "REGISTRY", registry.push_address)
        hour = FirstHour(servers, registry)
        yield hour
        print(
            hour.host.run(
                "journalctl --no-pager -n 200 -u kijabi; journalctl --no-pager -k -g DENIED || true"
            )
        )


@pytest.mark.timeout(2600)
def test_the_first_hour(hour, dist):
    def step(name):
        print(time.strftime("%T"), name, flush=True)

    hour.prepare_the_host()
    started = hour.check_docker()
    step("install")
    hour.install(next(dist.glob("kijabi_*_amd64.deb")))
    step("chart")
    hour.install_the_chart()
    step("database")
    hour.install_the_database()
    hour.check_the_cluster("installed")
    assert hour.check_docker() == started
    database = hour.database_container()

    for name, disturb in {
        "upgraded": hour.upgrade,
        "docker-restarted": lambda: hour.host.run("systemctl restart docker"),
        "firewall-reloaded": lambda: hour.host.run("ufw reload"),
        "rebooted": hour.host.reboot,
    }.items():
        step(name)
        disturb()
        hour.check_the_cluster(name)
        assert (hour.database_container() == database) == (name != "rebooted")
        started = hour.check_docker()

    step("purge")
    hour.purge()
    assert hour.check_docker() == started
    step("compose")
    hour.run_the_compose_example(next(dist.glob("kijabi-*-amd64.oci.tar")))
    assert hour.check_docker() == started
