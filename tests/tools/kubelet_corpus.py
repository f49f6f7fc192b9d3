"""Runs the pods of kubelet/corpus on a real kubelet and on Kijabi's agent.

`record` writes the kubelet's answers to kubelet/answers.jsonl. `compare` prints where the agent's differ.
"""

import argparse
import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path

from harness import eventually, images
from harness.private_node import NAME
from harness.servers import Servers
from kubelet import real, session
from kubelet.case import Case
from kubelet.corpus import CASES
from kubelet.known import differences

# The first process of a PID namespace, so that nothing outlives it.
START = real.ISOLATE + 'containerd --config "$0/config.toml" --log-level warn & "$@" & wait'


@contextlib.contextmanager
def real_kubelet(programs: Path) -> Iterator[session.Session]:
    with (
        session.machine() as node,
        real.cgroup(f"kubelet-{os.getpid()}") as cgroup_root,
        Servers() as servers,
    ):
        flags = ["--allow-privileged", "--kubelet-preferred-address-types=InternalIP", real.GATES]
        store = servers.store(program=[programs / "etcd"])
        api = servers.kube_apiserver(programs / "kube-apiserver", *flags, store=store)
        directory = servers.directory / "containerd"
        real.configure(directory, cgroup_root)
        kubeconfig = {
            "clusters": [
                {"name": "it", "cluster": {"server": api.server, "certificate-authority": servers.ca}}
            ],
            "users": [{"name": "it", "user": {"token": "admin"}}],
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
            "current-context": "it",
        }
        kubelet = real.command(programs, directory, servers.file("kubelet.conf", kubeconfig))
        with open(directory / "log", "w") as log:
            servers.spawn(*node.enter, *real.UNSHARE, "sh", "-ec", START, directory, *kubelet, stderr=log)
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
