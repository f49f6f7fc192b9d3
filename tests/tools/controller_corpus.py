"""Plays the scenarios of controllers/corpus beside a real kube-controller-manager and beside Kijabi's.

`record` writes the real one's answers to controllers/answers.jsonl. `compare` prints where Kijabi's differ;
with --programs it plays the real one again, which shows the scenarios whose outcome depends on timing.
"""

import argparse
import contextlib
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from pathlib import Path

from controllers import session
from controllers.corpus import SCENARIOS
from controllers.corpus.autoscalers import serve_metrics
from harness import ApiError
from harness.servers import Servers

# Enabled by default in the version that Kijabi follows.
GATES = "--feature-gates=DeploymentReplicaSetTerminatingReplicas=true"


@contextlib.contextmanager
def real_controllers(programs: Path) -> Iterator[session.Session]:
    with Servers() as servers:
        store = servers.store(program=[programs / "etcd"])
        api = servers.kube_apiserver(programs / "kube-apiserver", GATES, store=store)
        serve_metrics(servers, api)
        flags = [f"--kubeconfig={api.kubeconfig}", "--leader-elect=false", GATES, *session.MANAGER_FLAGS]
        flags += ["--kube-api-qps=1000", "--kube-api-burst=1000"]
        flags += [f"--flex-volume-plugin-dir={servers.directory}/plugins"]
        with open(servers.directory / "kube-controller-manager.log", "w") as log:
            servers.spawn(programs / "kube-controller-manager", *flags, stderr=log)
        yield session.Session(api)


def record(cluster: session.Session, names: list[str], jobs: int) -> int:
    answers = session.read_answers() if session.ANSWERS.exists() else {}
    answers = {name: answer for name, answer in answers.items() if name in SCENARIOS}
    failed = 0
    with ThreadPoolExecutor(jobs) as pool:
        for name, result in [(name, pool.submit(cluster.record, name)) for name in names]:
            try:
                answers[name] = result.result()
            except (LookupError, ApiError) as error:
                print(f"{name} is not recorded: {error!r}", flush=True)
                failed += 1
    session.write_answers(answers)
    return failed


def compare(cluster: session.Session, names: list[str], jobs: int) -> int:
    failed = 0
    for name, found in cluster.compare_all(names, jobs, patience=30):
        print(name, *found, sep="\n    ", flush=True)
        failed += bool(found)
    print(f"{failed} of {len(names)} scenarios differ")
    return failed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["record", "compare"])
    parser.add_argument("patterns", nargs="*", default=["*"], help="names of scenarios, with wildcards")
    programs = "directory with kube-controller-manager, kube-apiserver and etcd"
    parser.add_argument("--programs", type=Path, help=programs)
    parser.add_argument("--jobs", type=int, default=16, help="scenarios at a time")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options = parser.parse_intermixed_args()
    names = [name for name in SCENARIOS if any(fnmatch(name, it) for it in options.patterns)]
    if not names or (options.action == "record" and not options.programs):
        parser.error("give patterns that match a scenario, and --programs with record")
    with real_controllers(options.programs.resolve()) if options.programs else session.kijabi() as cluster:
        failed = (record if options.action == "record" else compare)(cluster, names, options.jobs)
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
