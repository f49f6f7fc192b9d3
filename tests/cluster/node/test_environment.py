"""What a container is started with: variables, command, identity, hosts file and subpaths."""

import ipaddress

import pytest
from kubernetes.utils import parse_quantity

from harness import conformance, container, images, lab, pod
from harness.pods import container_status

PREFIXES = ["", "p_", "1-", "$_", "-.~ ", "ABC_"]
FIELDS = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "status.podIP",
    "status.hostIP",
    "status.hostIPs",
]
RESOURCES = ["limits.cpu", "limits.memory", "limits.ephemeral-storage", "requests.cpu", "requests.memory"]


def variables(log):
    return dict(line.split("=", 1) for line in log.splitlines())


def outputs(api, manifest):
    api.run(manifest)
    name = manifest["metadata"]["name"]
    return {c["name"]: api.logs(name, container=c["name"]) for c in manifest["spec"]["containers"]}


@conformance(
    "ConfigMap should be consumable as environment variable names with various prefixes",
    "ConfigMap should be consumable via environment variable",
    "ConfigMap should be consumable via the environment",
    "Secrets should be consumable as environment variable names",
    "Secrets should be consumable from pods in env vars",
    "Secrets should be consumable via the environment",
    "should allow composing env vars into new env vars",
)
def test_variables_from_config_maps_and_secrets(api):
    plain, secret = {"data-1": "one", "data-2": "two"}, {"key-1": "uno", "key-2": "dos"}
    api.configmaps.create({"metadata": {"name": "source"}, "data": plain})
    api.secrets.create({"metadata": {"name": "source"}, "stringData": secret})
    env = [
        {"name": "A", "valueFrom": {"configMapKeyRef": {"name": "source", "key": "data-1"}}},
        {"name": "B", "valueFrom": {"secretKeyRef": {"name": "source", "key": "key-2"}}},
        {"name": "C", "value": "$(A);$(B);$$(A);$(D)"},
    ]
    sources = [
        {"prefix": p, ref: {"name": "source"}} for p in PREFIXES for ref in ("configMapRef", "secretRef")
    ]
    seen = variables(api.run(pod("p", container(command=["env"], env=env, envFrom=sources))))
    assert (seen["A"], seen["B"], seen["C"]) == ("one", "dos", "one;dos;$(A);$(D)")
    assert {
        p + key: value for p in PREFIXES for key, value in (plain | secret).items()
    }.items() <= seen.items()


@conformance(
    "limits.cpu/memory and requests.cpu/memory as env vars",
    "should provide default limits.cpu/memory from node allocatable",
    "should provide host IP as an env var",
    "should provide hostIPs as an env var",
    "should provide pod UID as env vars",
    "should provide pod name, namespace and IP address as env vars",
    "Pods should get a host IP",
)
def test_downward_api(api):
    env = [{"name": path, "valueFrom": {"fieldRef": {"fieldPath": path}}} for path in FIELDS]
    env += [{"name": name, "valueFrom": {"resourceFieldRef": {"resource": name}}} for name in RESOURCES]
    resources = {
        "requests": {"cpu": "25m", "memory": "32Mi"},
        "limits": {"cpu": "1250m", "memory": "64Mi", "ephemeral-storage": "1G"},
    }
    both = [
        container(name=name, command=["env"], env=env, resources=r)
        for name, r in [("a", resources), ("b", {})]
    ]
    limited, unlimited = map(variables, outputs(api, pod("p", *both)).values())
    ran = api.pods.get("p")
    host = str(ipaddress.ip_address(ran["status"]["hostIP"]))
    assert [limited[path] for path in FIELDS] == [
        "p",
        api.namespace,
        ran["metadata"]["uid"],
        ran["status"]["podIP"],
        host,
        f"{host},{ran['status']['hostIPs'][1]['ip']}",
    ]
    assert [int(limited[name]) for name in RESOURCES] == [2, 64 << 20, 10**9, 1, 32 << 20]
    allocatable = api.nodes.get(ran["spec"]["nodeName"])["status"]["allocatable"]
    for name in ("cpu", "memory", "ephemeral-storage"):
        assert int(unlimited[f"limits.{name}"]) == parse_quantity(allocatable[name])


@conformance("Pods should contain environment variables for services")
def test_service_variables(api):
    spec = {"ports": [{"port": 8765, "targetPort": 8080}]}
    ip = api.services.create({"metadata": {"name": "foo"}, "spec": spec})["spec"]["clusterIP"]
    # The node may hear of the first pod before it hears of the service.
    attempts = (api.run(pod(f"p{n}", container("env | grep ^FOO_; true"))) for n in range(5))
    seen = variables(next(filter(None, attempts)))
    assert seen == {
        "FOO_SERVICE_HOST": ip,
        "FOO_SERVICE_PORT": "8765",
        "FOO_PORT": f"tcp://{ip}:8765",
        "FOO_PORT_8765_TCP": f"tcp://{ip}:8765",
        "FOO_PORT_8765_TCP_ADDR": ip,
        "FOO_PORT_8765_TCP_PORT": "8765",
        "FOO_PORT_8765_TCP_PROTO": "tcp",
    }


@conformance(
    "override the image's default arguments (container cmd)",
    "override the image's default command (container entrypoint)",
    "override the image's default command and arguments",
    "should use the image defaults if command and args are blank",
    "substituting values in a container's args",
    "substituting values in a container's command",
)
def test_command_and_arguments(api):
    image = images.push("entrypoint:1", Entrypoint=["echo", "entrypoint"], Cmd=["cmd"])
    command, args = {"command": ["echo", "command-$(V)"]}, {"args": ["args-$(V)"]}
    cases = {"none": {}, "args": args, "command": command, "both": command | args}
    env = [{"name": "V", "value": "1"}]
    containers = [{"name": name, "image": image, "env": env, **case} for name, case in cases.items()]
    assert outputs(api, pod("p", *containers)) == {
        "none": "entrypoint cmd\n",
        "args": "entrypoint args-1\n",
        "command": "command-1\n",
        "both": "command-1 args-1\n",
    }


@conformance(
    "should run the container with uid 65534",
    "should run the container as unprivileged when false",
    "with writable rootfs when readOnlyRootFilesystem=false",
    "should not write to root filesystem",
    "should support container.SecurityContext.RunAsUser",
    "should support pod.Spec.SecurityContext.RunAsUser",
    "should not allow privilege escalation when false",
    "should support sysctls",
)
def test_security_contexts(api):
    ids, write, root = "echo $(id -u):$(id -g)", "touch /file 2>&1 && echo written", {"runAsUser": 0}
    link = "ip link set lo mtu 1400 2>&1 && echo changed"
    cases = {
        "pod": (ids, {}, "1001:2002"),
        "own": (ids, {"runAsUser": 65534, "runAsGroup": 7}, "65534:7"),
        "writable": (write, root | {"readOnlyRootFilesystem": False}, "written"),
        "read-only": (write, root | {"readOnlyRootFilesystem": True}, "Read-only file system"),
        "unprivileged": (link, root | {"privileged": False}, "Operation not permitted"),
        "capable": (link, root | {"capabilities": {"add": ["NET_ADMIN"]}}, "changed"),
        "no-escalation": (
            "id -u; grep NoNewPrivs /proc/1/status",
            {"runAsUser": 1000, "allowPrivilegeEscalation": False},
            "1000\nNoNewPrivs:\t1",
        ),
        "seccomp": ("cat /proc/1/status", {"seccompProfile": {"type": "RuntimeDefault"}}, "Seccomp:\t2"),
        "sysctl": ("sysctl -n kernel.shm_rmid_forced net.ipv4.tcp_fin_timeout", {}, "1\n17\n"),
        "tcp": ("sysctl -n net.ipv4.tcp_notsent_lowat net.ipv4.tcp_slow_start_after_idle", {}, "4096\n0\n"),
    }
    sysctls = [
        {"name": "kernel.shm_rmid_forced", "value": "1"},
        {"name": "net/ipv4/tcp_fin_timeout", "value": "17"},
        {"name": "net.ipv4.tcp_notsent_lowat", "value": "4096"},
        {"name": "net.ipv4.tcp_slow_start_after_idle", "value": "0"},
    ]
    containers = [container(f"{s}; true", name, securityContext=c) for name, (s, c, _) in cases.items()]
    context = {"runAsUser": 1001, "runAsGroup": 2002, "sysctls": sysctls}
    for name, log in outputs(api, pod("p", *containers, securityContext=context)).items():
        assert cases[name][2] in log, name


@conformance("should write entries to /etc/hosts", "should test kubelet managed /etc/hosts file")
@pytest.mark.parametrize("host_network", [False, True])
def test_hosts_file(api, host_network):
    own = container("cat /etc/hosts", "own", volumeMounts=[{"name": "hosts", "mountPath": "/etc/hosts"}])
    logs = outputs(
        api,
        pod(
            "p",
            container("cat /etc/hosts"),
            own,
            hostNetwork=host_network,
            hostAliases=[{"ip": "192.0.2.7", "hostnames": ["foo", "bar"]}],
            volumes=[{"name": "hosts", "hostPath": {"path": "/etc/hosts"}}],
        ),
    )
    assert lab.MASTER in logs["own"] and "Kubernetes-managed" not in logs["own"]
    assert logs["main"].startswith("# Kubernetes-managed hosts file.\n") != host_network
    assert not host_network or logs["own"] in logs["main"]
    assert "192.0.2.7\tfoo\tbar\n" in logs["main"]


def with_subpath(value):
    env = [{"name": "SUB", "valueFrom": {"fieldRef": {"fieldPath": "metadata.annotations['sub']"}}}]
    mounts = [
        {"name": "v", "mountPath": "/part", "subPathExpr": "$(SUB)/x"},
        {"name": "v", "mountPath": "/whole"},
    ]
    return pod(
        "p",
        container(env=env, volumeMounts=mounts),
        metadata={"annotations": {"sub": value}},
        volumes=[{"name": "v", "emptyDir": {}}],
    )


def wait_for_config_error(api):
    def fails(pod):
        return (
            pod["status"]["containerStatuses"][0]["state"]["waiting"]["reason"]
            == "CreateContainerConfigError"
        )

    api.pods.wait("p", fails)


@conformance("in a volume subpath with absolute path", "in a volume subpath with backticks")
@pytest.mark.parametrize("value", ["/tmp", "..", "link"])
def test_subpath_cannot_leave_its_volume(api, value):
    manifest = with_subpath(value)
    if value == "link":
        manifest["spec"]["initContainers"] = [
            container("ln -s /tmp /v/link", "init", volumeMounts=[{"name": "v", "mountPath": "/v"}])
        ]
    api.pods.create(manifest)
    wait_for_config_error(api)


@conformance(
    "should allow substituting values in a volume subpath",
    "should succeed in writing subpaths in container",
    "a failing subpath expansion can be modified",
)
def test_subpath_expansion(api):
    api.pods.create(with_subpath(""))
    wait_for_config_error(api)
    api.pods.patch("p", {"metadata": {"annotations": {"sub": "good"}}})
    api.pods.wait_condition("p", "Ready")
    assert api.exec("p", "echo hello >/part/file; cat /whole/good/x/file") == "hello\n"
    api.pods.patch("p", {"metadata": {"annotations": {"sub": "/bad"}}})
    api.pods.delete("p")
    api.pods.wait_gone("p")


@conformance("ImageVolume should succeed with pod and pull policy of Always")
def test_image_volume(api):
    mounts = [{"name": "v", "mountPath": "/v"}, {"name": "v", "mountPath": "/sub", "subPath": "model"}]
    volumes = [{"name": "v", "image": {"reference": "model:1", "pullPolicy": "Always"}}]
    node = lab.WORKERS[0]
    snapshots = ["ctr", "-a", lab.data(node) / "agent/containerd/c.sock", "-n", "k8s.io", "snapshots", "ls"]
    for version in ("old", "new"):
        images.push("model:1", {"model": 0o755, "model/data": version.encode()})
        uid = api.start(pod("p", container(volumeMounts=mounts), volumes=volumes, nodeName=node))["metadata"][
            "uid"
        ]
        assert api.exec("p", "test -f /v/etc/passwd && cat /v/model/data /sub/data") == version * 2
        assert "Read-only" in api.exec("p", "touch /v/file 2>&1", check=False)
        assert uid in lab.run(*snapshots)
        api.pods.delete("p")
        api.pods.wait_gone("p")
        assert uid not in lab.run(*snapshots)


@pytest.mark.parametrize("path", ["plain", "link", "fifo"])
def test_variables_from_a_file(api, path):
    script = """cd /v; printf "# not UTF-8: \\377\\nA='1'\\nB='x\\ny'" >plain; ln -s /etc/os-release link; mkfifo fifo"""
    init = container(script, "init", volumeMounts=[{"name": "v", "mountPath": "/v"}])
    source = {"volumeName": "v", "path": path, "optional": True}
    env = [{"name": key, "valueFrom": {"fileKeyRef": source | {"key": key}}} for key in "BC"]
    manifest = pod(
        "p",
        container('echo "$B ${C-unset}"', env=env),
        initContainers=[init],
        volumes=[{"name": "v", "emptyDir": {}}],
    )
    if path == "plain":
        assert api.run(manifest) == "x\ny unset\n"
    else:
        api.pods.create(manifest)
        api.pods.wait(
            "p", lambda p: "couldn't read env file" in container_status(p)["state"]["waiting"]["message"]
        )
