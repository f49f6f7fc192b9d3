"""Runs the pods of kubelet/corpus on a real kubelet and on Kijabi's agent.

`record` writes the kubelet's answers to kubelet/answers.jsonl. `compare` prints where the agent's differ.
"""

import argparse
import contextlib
import json
import os
import signal
import sys
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path

from harness import eventually, images
from harness.private_node import NAME
from harness.servers import Servers
from kubelet import session
from kubelet.case import Case
from kubelet.corpus import CASES
from kubelet.known import differences

# Enabled by default in the version that Kijabi follows.
GATES = "--feature-gates=ContainerRestartRules=true,EnvFiles=true,HostnameOverride=true"
CONTAINERD = """version = 2
root = "{0}/root"
state = "{0}/state"
grpc.address = "{0}/c.sock"
plugins."io.containerd.internal.v1.opt".path = "{0}/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:1"
restrict_oom_score_adj = true
netns_mounts_under_state_dir = true
cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "{0}/cni" }}
"""
# The first process of a PID namespace, so that nothing outlives it. The kubelet would change the
# machine's kernel parameters; it gets files in their place.
START = """
mount --make-rshared /
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /var/log
for name in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops \
        kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do
    cat /proc/sys/$name >"$0/${name##*/}"
    mount --bind "$0/${name##*/}" /proc/sys/$name
done
containerd --config "$0/config.toml" --log-level warn &
"$@" &
wait
"""


@contextlib.contextmanager
def cgroup() -> Iterator[str]:
    """A cgroup in each hierarchy, for the kubelet's pods."""
    name, top = f"kubelet-corpus-{os.getpid()}", Path("/sys/fs/cgroup")
    roots = [top] if (top / "cgroup.procs").exists() else [it for it in top.iterdir() if not it.is_symlink()]
    for root in roots:
        (root / name).mkdir()
    try:
        yield f"/{name}"
    finally:
        for root in roots:
            for directory, _, _ in os.walk(root / name, topdown=False):
                eventually(lambda: os.rmdir(directory) is None)


def configure(directory: Path, cgroup_root: str, server: str, ca: str) -> None:
    addresses = {"type": "host-local", "subnet": "172.16.0.0/24", "dataDir": str(directory / "ipam")}
    bridge = {"type": "bridge", "isDefaultGateway": True, "ipam": addresses}
    kubeconfig = {
        "clusters": [{"name": "it", "cluster": {"server": server, "certificate-authority": ca}}],
        "users": [{"name": "it", "user": {"token": "admin"}}],
        "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
        "current-context": "it",
    }
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": f"unix://{directory}/c.sock",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "cgroupRoot": cgroup_root,
        "clusterDNS": ["10.96.0.10"],
        "clusterDomain": "cluster.local",
        "evictionHard": {"memory.available": "1Mi"},
        "imageGCHighThresholdPercent": 100,
        "failSwapOn": False,
        "makeIPTablesUtilChains": False,
        "oomScoreAdj": 0,
        "syncFrequency": "10s",
    }
    (directory / "cni").mkdir(parents=True)
    (directory / "config.toml").write_text(CONTAINERD.format(directory))
    network = {"cniVersion": "0.4.0", "name": "corpus", "plugins": [bridge]}
    for name, content in {"cni/10.conflist": network, "kubeconfig": kubeconfig, "kubelet": kubelet}.items():
        (directory / name).write_text(json.dumps(content))


@contextlib.contextmanager
def real_kubelet(programs: Path) -> Iterator[session.Session]:
    with session.machine() as node, cgroup() as cgroup_root, Servers() as servers:
        flags = ["--allow-privileged", "--kubelet-preferred-address-types=InternalIP", GATES]
        store = servers.store(program=[programs / "etcd"])
        api = servers.kube_apiserver(programs / "kube-apiserver", *flags, store=store)
        directory = servers.directory / "containerd"
        configure(directory, cgroup_root, api.server, servers.ca)
        kubelet = [
            programs / "kubelet",
            f"--config={directory}/kubelet",
            f"--kubeconfig={directory}/kubeconfig",
        ]
        kubelet += [f"--hostname-override={NAME}", f"--node-ip={session.NODE_IP}", GATES]
        unshare = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
        with open(directory / "log", "w") as log:
            servers.spawn(*node.enter, *unshare, "sh", "-ec", START, directory, *kubelet, stderr=log)
        try:
            eventually((directory / "c.sock").exists)
            images.load(servers.directory, "pause:1", Entrypoint=["/bin/sleep", "86400"])
            api.nodes.wait_condition(NAME, "Ready")
        except AssertionError:
            print((directory / "log").read_text()[-5000:], file=sys.stderr)
            raise
        yield session.Session(api, servers.directory)


def record(programs: Path, cases: list[Case], jobs: int) -> int:
    answers = session.read_answers() if session.ANSWERS.exists() else {}
    answers = {name: answer for name, answer in answers.items() if name in CASES}
    failed = 0
    with real_kubelet(programs) as node:
        if "plain" not in answers:
            answers["plain"] = node.run(CASES["plain"])
        for name, answer in node.run_all(cases, None, jobs):
            if "timeout" in answer or "refused" in answer:
                print(f"{name} is not recorded: {answer}", flush=True)
                failed += 1
            else:
                answers[name] = answer
                session.write_answers(answers)
    return failed


def compare(cases: list[Case], jobs: int) -> int:
    recorded, failed = session.read_answers(), 0
    with session.kijabi() as node:
        for name, answer in node.run_all(
            cases, lambda name, it: not differences(name, recorded[name], it), jobs
        ):
            found = differences(name, recorded[name], answer)
            print(name, *found, sep="\n    ", flush=True)
            failed += bool(found)
    print(f"{failed} of {len(cases)} pods differ")
    return failed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["record", "compare"])
    parser.add_argument("patterns", nargs="*", default=["*"], help="names of cases, with wildcards")
    parser.add_argument("--programs", type=Path, help="directory with kubelet, kube-apiserver and etcd")
    parser.add_argument("--jobs", type=int, default=16, help="pods at a time")
    parser.add_argument("--new", action="store_true", help="only the cases that have no answer yet")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options = parser.parse_intermixed_args()
    cases = [case for name, case in CASES.items() if any(fnmatch(name, it) for it in options.patterns)]
    if options.new:
        recorded = session.read_answers()
        cases = [case for case in cases if case.name not in recorded]
    if not cases or (options.action == "record") != bool(options.programs):
        parser.error("give patterns that match a case, and --programs with record only")
    if options.programs:
        sys.exit(bool(record(options.programs.resolve(), cases, options.jobs)))
    sys.exit(bool(compare(cases, options.jobs)))


if __name__ == "__main__":
    main()
