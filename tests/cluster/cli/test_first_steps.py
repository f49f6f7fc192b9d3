"""What a new user types, on `kijabi up` with real containers and a registry. It needs root, but no lab."""

import json
import re
import subprocess
import tarfile

import pytest

from harness import Kubectl, eventually, images, pod
from harness.commands import has
from harness.kubectl import CLIENTS, VERSIONS
from harness.lab import ROOT, run
from harness.machines import ip
from harness.monitoring import get
from harness.objects import named, replicated
from harness.pods import container_status
from harness.private_node import empty_machine
from harness.servers import Servers
from harness.storage import claim, mounting
from harness.version import KUBERNETES
from harness.workloads import name_of, scale, uids, wait_pods, workload

DEMO = "localhost/echo-hname:v1"


@pytest.fixture(scope="module")
def node():
    """Its mirror of docker.io has the demo's web server as `nginx`, with the tag in the header `Server`."""
    with empty_machine() as node, Servers() as servers:
        ip("link add eth0 up type bridge", "addr add 192.168.1.1/24 dev eth0", "route add default dev eth0")
        config = {"version": 0.1, "log": {"level": "error"}, "storage": "inmemory"}
        servers.spawn(
            "docker-registry", "serve", servers.file("config", config | {"http": {"addr": images.REGISTRY}})
        )
        node.restart()
        run("kijabi", "demo-image", f"--data-dir={node.agent.parent}")
        images.use_registry(node.agent)
        for tag in ("latest", "1.15", "1.16"):
            file = servers.directory / tag
            run(
                "kijabi",
                "demo-image",
                f"--name=docker.io/library/nginx:{tag}",
                f"--server={tag}",
                "--output",
                file,
            )
            with tarfile.open(file) as archive:
                blobs = [archive.extractfile(it).read() for it in archive if it.isfile()]
            [manifest] = [it for it in blobs if it.startswith(b"{") and "layers" in json.loads(it)]
            images.upload(f"nginx:{tag}", manifest, blobs)
        yield node


@pytest.fixture(scope="module")
def admin(node):
    return node.api


@pytest.fixture(params=VERSIONS, ids=["older-1.20", "older-1.31", "newest"])
def kubectl(request, api):
    return Kubectl(api, request.param)


def served_tag(pod):
    response = eventually(lambda: get(f"http://{pod['status']['podIP']}"))
    assert response.text.strip() == name_of(pod)
    return response.headers["Server"]


def manifest(replicas):
    return json.dumps(replicated("Deployment", "web", replicas, {"name": "nginx", "image": "nginx:1.15"}))


def shell(script):
    return {"name": "main", "image": DEMO, "command": ["/bin/busybox", "sh", "-c", script]}


def test_a_bare_pod_and_a_deployment(api, kubectl):
    assert kubectl("run bare --image=nginx --restart=Always") == "pod/bare created\n"
    assert kubectl("create deployment web --image=nginx") == "deployment.apps/web created\n"
    [first], bare = wait_pods(api, "web", 1), api.pods.wait_condition("bare", "Ready")
    assert re.fullmatch("web-X{8,10}-X{5}".replace("X", "[bcdfghjklmnpqrstvwxz2456789]"), name_of(first))
    assert served_tag(bare) == "latest"
    assert kubectl("get po").split()[:8] == "NAME READY STATUS RESTARTS AGE bare 1/1 Running".split()
    assert " 172.16." in kubectl("get pods bare -o wide")
    assert kubectl("get pod bare -o custom-columns=IP:.status.podIP").split() == [
        "IP",
        bare["status"]["podIP"],
    ]
    assert "\nkind: Pod\n" in kubectl("get pod bare -o yaml")
    assert "(NotFound): the server could not find the requested" in kubectl.fails(
        "scale pod bare --replicas=3"
    )
    assert kubectl(f"delete pods bare {name_of(first)} --grace-period=1").startswith('pod "bare" deleted')
    assert name_of(wait_pods(api, "web", 1)[0]) != name_of(first)
    assert 'pods "bare" not found' in kubectl.fails("get pod bare")


def test_create_and_then_apply(api, kubectl):
    assert kubectl("create -f -", manifest(1)) == "deployment.apps/web created\n"
    has(kubectl.fails("create -f -", manifest(1)), "(AlreadyExists)", 'deployments.apps "web" already exists')
    applied = kubectl.run("apply -f -", manifest(2))
    assert applied.stdout == "deployment.apps/web configured\n" and "kubectl apply should" in applied.stderr
    wait_pods(api, "web", 2)
    assert kubectl("delete deployment web").startswith('deployment.apps "web" deleted')
    eventually(lambda: not api.replicasets.list() and not api.pods.list())
    assert kubectl("apply -f -", manifest(0)) == "deployment.apps/web created\n"


def test_rollouts_and_their_undoing(api, kubectl):
    def rolled_out(tag):
        kubectl("rollout status deployment web")
        pods = wait_pods(api, "web", 2)
        assert set(map(served_tag, pods)) == {tag}
        return uids(pods)

    kubectl("apply -f - --record", manifest(2))
    first = rolled_out("1.15")
    has(kubectl("rollout history deployment web"), "REVISION  CHANGE-CAUSE\n1 ", "apply", "--record=true")
    assert (
        kubectl("set image deployment web nginx=nginx:1.16 --record") == "deployment.apps/web image updated\n"
    )
    assert not first & (second := rolled_out("1.16"))
    kubectl("set image deployment web nginx=nginx:missing --record")
    eventually(lambda: re.search("ErrImagePull|ImagePullBackOff", kubectl("get pods")), pause=1)
    assert sorted(it["status"]["phase"] for it in api.pods.list()) == ["Pending", "Running", "Running"]
    sets = ["OldReplicaSets:", "(2/2 replicas created)", "NewReplicaSet:", "(1/1 replicas created)"]
    eventually(lambda: has(kubectl("describe deployment web"), *sets, "ScalingReplicaSet"))
    assert kubectl("rollout undo deployment web") == "deployment.apps/web rolled back\n"
    assert rolled_out("1.16") == second
    assert re.findall(r"^\d+", kubectl("rollout history deployment web"), re.M) == ["1", "3", "4"]
    kubectl("rollout undo deployment web --to-revision=1")
    rolled_out("1.15")


def test_logs(api, kubectl):
    api.start(pod("talker", shell("while echo $((i += 1)); do /bin/busybox sleep 0.2; done")))
    with subprocess.Popen(
        [*kubectl.command, "logs", "-f", "talker", "--tail=1"], stdout=subprocess.PIPE
    ) as logs:
        lines = [logs.stdout.readline() for _ in range(5)]
        logs.kill()
    assert int(lines[4]) == int(lines[0]) + 4
    assert kubectl("logs talker").startswith("1\n2\n3\n")
    eventually(lambda: len(kubectl("logs talker --tail=1").split()) == 1)


def test_a_program_in_a_pod_reaches_the_api(api):
    client = mounting("client", {"clients": {"hostPath": {"path": str(CLIENTS)}}})
    client["spec"]["containers"][0] |= shell(f"/clients/kubectl-{KUBERNETES} auth whoami")
    assert f"system:serviceaccount:{api.namespace}:default" in api.run(client)


def test_objects_containers_and_volumes_outlive_a_killed_process(node, api):
    def containers(count):
        return [container_status(it, "echo-hname") for it in wait_pods(api, "nginx", count)]

    def replace_database(starts):
        eventually(lambda: api.logs("db-0") == "started\n" * starts)
        api.pods.delete("db-0")

    main = shell("echo started >>/data/log; /bin/busybox cat /data/log; exec /bin/busybox sleep 1000")
    main["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    spec = {"containers": [main], "securityContext": {"runAsUser": 1000, "fsGroup": 2000}}
    api.statefulsets.create(workload("db", spec, volumeClaimTemplates=[claim("data")]))
    api.create((ROOT / "examples/echo-hname.yaml").read_text())
    replace_database(1)
    eventually(lambda: api.logs("db-0") == "started\n" * 2)
    before, kept = containers(3), api.configmaps.create(named("kept", data={"k": "v"}))
    node.process.kill()
    node.restart()
    assert api.configmaps.get("kept") == kept
    scale(api.deployments, "echo-hname", 4)
    assert len([it for it in containers(4) if it in before]) == 3
    replace_database(2)
    replace_database(3)
    [volume] = (node.agent / "volumes").glob("pvc-*")
    api.statefulsets.delete("db")
    api.persistentvolumeclaims.delete("data-db-0")
    api.persistentvolumes.wait_gone(volume.name)
    assert not volume.exists()
