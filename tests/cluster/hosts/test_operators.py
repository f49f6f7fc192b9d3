"""cert-manager, Flux, CloudNativePG and Velero from their charts, each at its job on two nodes."""

import base64
import os

import pytest

from harness import Kubectl, charts, eventually, images, lab, pod
from harness.network import ROUTER, expose, server, start
from harness.objects import named
from harness.own_lab import W1, own_lab, third_party
from harness.pods import IDLE, container
from harness.servers import Servers

pytestmark = pytest.mark.third_party
MASTER_IP = lab.ADDRESSES[lab.MASTER]


def test_cert_manager_gets_a_certificate_by_acme_through_the_ingress():
    parts = ["controller", "webhook", "cainjector", "acmesolver", "startupapicheck"]
    charts.programs("pebble", *(f"cert-manager-{it}" for it in parts))
    with own_lab() as api, Servers() as servers:
        hosts = f"hosts {{\n{MASTER_IP} shop.example acme.example\n}}\n"
        api.within("kube-system").configmaps.create(named("coredns-custom", data={"lab.override": hosts}))
        cert, key = servers.certificate("acme.example")
        settings = {"listenAddress": ":14000", "managementListenAddress": "127.0.0.1:15000", "httpPort": 80}
        config = servers.file("pebble", {"pebble": settings | {"certificate": cert, "privateKey": key}})
        pebble = [third_party("bin/pebble"), "-config", config, "-dnsserver", "10.96.0.10:53"]
        servers.spawn(*pebble, env={"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0"})
        charts.install(api, "cert-manager", {"crds.enabled": True}, lambda *it: charts.push(*it, User="1000"))

        acme = {
            "server": "https://acme.example:14000/dir",
            "caBundle": servers.ca_bundle,
            "privateKeySecretRef": {"name": "account"},
            "solvers": [{"http01": {"ingress": {"ingressClassName": "kijabi"}}}],
        }
        api.issuers.create(named("pebble", spec={"acme": acme}))
        start(api, server("web", W1))
        expose(api, "web")
        notes = "--annotation=cert-manager.io/issuer=pebble"
        notes += " --annotation=nginx.ingress.kubernetes.io/force-ssl-redirect=true"
        Kubectl(api)(f"create ingress shop --rule=shop.example/*=web:80,tls=shop {notes}")
        api.certificates.wait_condition("shop", "Ready")

        root = lab.run("curl", "-sS", "--cacert", servers.ca, "https://127.0.0.1:15000/roots/0")
        curl = f"curl -sSfm10 --cacert {servers.file('root', root)} --resolve shop.example:443:{MASTER_IP}"
        eventually(lambda: lab.on("lan", f"{curl} https://shop.example") == "web\n")
        eventually(lambda: api.ingresses.names() == ["shop"], "the removal of the solver")


def test_flux_deploys_from_git_and_repairs_drift():
    charts.programs("flux", "source-controller", "kustomize-controller")

    def image(name, program):
        is_cli = program == "flux-cli"
        charts.push(name, *(["flux", "/usr/local/bin/flux"] if is_cli else [program]), User="65534")

    with own_lab() as api, Servers() as servers:
        kubectl, repository = Kubectl(api), servers.directory / "shop"

        def commit(**manifests):
            for old in repository.glob("*.yaml"):
                old.unlink()
            for name, command in manifests.items():
                (repository / f"{name}.yaml").write_text(
                    kubectl(f"create --dry-run=client -o yaml {command}")
                )
            lab.run("git", "-C", repository, "add", ".")
            lab.run("git", "-C", repository, "-c", "user.name=a", "-c", "user.email=a@a", "commit", "-m.")

        lab.run("git", "init", "-b", "main", repository)
        web = "deployment web --image=busybox:1 --replicas=2 -- sleep 3600"
        commit(web=web, settings="configmap settings --from-literal=color=red")
        (servers.directory / "cgi-bin").mkdir()
        script = (
            f"#!/bin/sh\nGIT_PROJECT_ROOT={servers.directory} GIT_HTTP_EXPORT_ALL=1 exec git http-backend"
        )
        os.chmod(servers.file("cgi-bin/git", script), 0o755)
        servers.spawn(*lab.enter("lan"), "busybox", "httpd", "-f", "-p", "8000", "-h", servers.directory)

        unused = ["helm", "imageAutomation", "imageReflection", "notification"]
        flux = api.new_namespace(name="flux-system")
        charts.install(flux, "flux2", {f"{it}Controller.create": False for it in unused}, image)
        source = {"url": f"http://{ROUTER}:8000/cgi-bin/git/shop", "ref": {"branch": "main"}}
        api.gitrepositories.create(named("shop", spec=source | {"interval": "5s"}))
        spec = {"sourceRef": {"kind": "GitRepository", "name": "shop"}, "prune": True, "wait": True}
        api.kustomizations.create(named("shop", spec=spec | {"interval": "5s"}))
        api.kustomizations.wait_condition("shop", "Ready")
        assert api.deployments.get("web")["status"]["readyReplicas"] == 2

        kubectl("scale deployment web --replicas=1")
        kubectl("delete configmap settings")
        api.deployments.wait("web", lambda it: it["spec"]["replicas"] == it["status"]["readyReplicas"] == 2)
        assert api.configmaps.wait("settings")["data"] == {"color": "red"}
        commit(web=web)
        api.configmaps.wait_gone("settings")


def test_cloudnative_pg_fails_over_when_a_node_loses_power():
    charts.programs("cloudnative-pg")

    def operator(name, program):
        path = "operator/manager_" + lab.run("dpkg", "--print-architecture").strip()
        charts.push(name, program, f"/{path}", {"manager": path}, User="65532")

    with own_lab() as api:
        tools = ["psql", "pg_isready", "pg_ctl", "pg_controldata", "pg_basebackup", "pg_rewind"]
        files, directory = charts.postgres_files(*tools)
        files["etc/passwd"] = b"postgres:x:26:26::/tmp:/bin/sh\n"
        image = images.push(f"postgresql:{directory.parent.name}.0", files, Env=[f"PATH={directory}:/bin"])
        on_master = {"nodeSelector": {"kubernetes.io/hostname": lab.MASTER}}
        charts.install(api.new_namespace(), "cloudnative-pg", on_master, operator)
        api.start(pod("client", container(image=image), nodeName=lab.MASTER))

        # So the first primary is on the worker.
        Kubectl(api)(f"cordon {lab.MASTER}")
        spec = {
            "instances": 2,
            "imageName": image,
            "storage": {"size": "1Gi"},
            "affinity": {"podAntiAffinityType": "required"},
            "postgresql": {"synchronous": {"method": "any", "number": 1, "dataDurability": "preferred"}},
        }
        eventually(lambda: api.clusters.create(named("db", spec=spec)))
        api.pods.wait("db-1", lambda it: it["spec"]["nodeName"] == W1)
        Kubectl(api)(f"uncordon {lab.MASTER}")
        api.clusters.wait("db", lambda it: it["status"]["readyInstances"] == 2, timeout=300)
        uri = base64.b64decode(api.secrets.get("db-app")["data"]["uri"]).decode()

        def sql(statement):
            return api.exec("client", f"psql '{uri}?connect_timeout=3' -Atc '{statement}'").strip()

        eventually(lambda: sql("create table numbers as select generate_series(1, 1000) n"))
        lab.control("cut", W1)
        lab.control("halt", W1)
        eventually(lambda: sql("insert into numbers values (0)"), timeout=300, pause=2)
        assert sql("select count(*) from numbers") == "1001"
        assert api.clusters.get("db")["status"]["currentPrimary"] == "db-2"

        lab.control("mend", W1)
        lab.control("start", W1)
        standby = "psql -d app -Atc 'select count(*), pg_is_in_recovery() from numbers'"
        eventually(
            lambda: api.exec("db-1", standby, container="postgres") == "1001|t\n", timeout=300, pause=2
        )


def test_velero_restores_the_files_of_volumes():
    charts.programs("minio", "velero", "velero-restore-helper", "velero-plugin-for-aws")

    def image(name, program):
        if program == "velero":
            helper = {"velero-restore-helper": third_party("bin/velero-restore-helper").read_bytes()}
            user = {"etc/passwd": b"cnb:x:1002:1000::/home/cnb:/bin/sh\n", "home/cnb": 0o777}
            return charts.push(name, program, "/velero", helper | user, User="cnb")
        charts.push(name, program, f"/{program}", Entrypoint=["cp", f"/{program}", "/target"])

    with own_lab() as api, Servers() as servers:
        s3, secret = f"http://{ROUTER}:9000", "not-a-secret"
        account = {"MINIO_ROOT_USER": "velero", "MINIO_ROOT_PASSWORD": secret, "MINIO_UPDATE": "off"}
        minio = [
            third_party("bin/minio"),
            "server",
            "--quiet",
            f"--address={ROUTER}:9000",
            "--console-address=:9001",
        ]
        (servers.directory / "s3/backups").mkdir(parents=True)
        environment = os.environ | account | {"HOME": str(servers.directory)}
        servers.spawn(*lab.enter("lan"), *minio, servers.directory / "s3", env=environment)
        config = {"region": "lab", "s3ForcePathStyle": "true", "s3Url": s3}
        plugin = {"name": "aws", "image": "docker.io/velero/velero-plugin-for-aws:v1"}
        values = {
            "initContainers": [plugin | {"volumeMounts": [{"name": "plugins", "mountPath": "/target"}]}],
            "configuration.backupStorageLocation": [
                {"provider": "aws", "bucket": "backups", "config": config}
            ],
            "credentials.secretContents.cloud": f"[default]\naws_access_key_id=velero\naws_secret_access_key={secret}",
            "snapshotsEnabled": False,
            "deployNodeAgent": True,
        }
        charts.install(api.new_namespace(name="velero"), "velero", values, image)

        def velero(command):
            program = [third_party("bin/velero"), f"--kubeconfig={api.kubeconfig}"]
            said = lab.run(*program, *command.split(), "--wait", timeout=300)
            describe = [*program, command.split()[0], "describe", "--details"]
            assert "status: Completed" in said, lab.run(*describe)

        storage = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}}
        api.persistentvolumeclaims.create(named("data", spec=storage))
        volumes = [{"name": "claim", "persistentVolumeClaim": {"claimName": "data"}}]
        volumes += [{"name": "scratch", "emptyDir": {}}]
        mounts = [{"name": it["name"], "mountPath": f"/{it['name']}"} for it in volumes]
        on_worker = {"kubernetes.io/hostname": W1}
        api.start(pod("app", container(IDLE, volumeMounts=mounts), volumes=volumes, nodeSelector=on_worker))
        api.exec("app", "for it in claim scratch; do head -c 1000000 /dev/urandom >/$it/file; done")
        sums = api.exec("app", "md5sum /claim/file /scratch/file")

        api.within("velero").backupstoragelocations.wait(
            "default", lambda it: it["status"]["phase"] == "Available"
        )
        velero(f"backup create all --include-namespaces={api.namespace} --default-volumes-to-fs-backup")
        api.namespaces.delete(api.namespace)
        api.namespaces.wait_gone(api.namespace)
        eventually(lambda: api.persistentvolumes.names() == [])
        velero("restore create --from-backup=all")
        api.pods.wait_condition("app", "Ready")
        assert api.exec("app", "md5sum /claim/file /scratch/file") == sums
