"""Starts kube-apiserver and `kijabi apiserver`, sends both the same requests, and sorts the differences.

Another build of Kijabi can take the place of kube-apiserver; then no difference counts as known.
Neither server runs controllers, so objects change only when a suite changes them.
"""

import argparse
import importlib
import json
import subprocess
from pathlib import Path

from harness.servers import Servers

from . import recording, report
from .cache import Cache
from .client import RANGES, Side, start_kijabi
from .compare import CLASSES
from .run import Run

SUITES = """discovery mutate custom cel access nodes tokens certificates admission guards files minimal
    patches apply options subresources errors configuration""".split()
# Off in 1.34 and on in 1.36.
GATES = """ClearingNominatedNodeNameAfterBinding ContainerRestartRules DRADeviceTaints DRAPartitionableDevices
    DeploymentReplicaSetTerminatingReplicas EnvFiles HPAConfigurableTolerance HostnameOverride ImageVolume
    MutableCSINodeAllocatableCount NominatedNodeNameForExpectation PodTopologyLabelsAdmission
    RelaxedServiceNameValidation ResourceHealthStatus StrictIPCIDRValidation""".split()


def start_kubernetes(servers: Servers, program: str, version: str, ranges: str) -> Side:
    flags = ["--anonymous-auth=false", "--allow-privileged", "--enable-admission-plugins=NodeRestriction"]
    if ranges != RANGES:
        # kube-apiserver needs an address of the first family for its reconciler.
        flags += [f"--service-cluster-ip-range={ranges}", "--endpoint-reconciler-type=none"]
    if version.startswith("v1.34."):
        flags.append("--feature-gates=" + ",".join(f"{gate}=true" for gate in GATES))
    return Side(servers.kube_apiserver(program, *flags))


def differing(file: str) -> set[str]:
    entries = map(json.loads, Path(file).read_text().splitlines())
    return {entry["name"] for entry in entries if entry["kind"] != "WORDING"}


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="api_diff", description=__doc__)
    parser.add_argument("kube_apiserver", help="the path of the program, or of another build of Kijabi")
    parser.add_argument("suites", nargs="*", default=SUITES, help=", ".join(SUITES))
    parser.add_argument("--level", help="Kijabi's API level; default: the nearest to the other server's")
    parser.add_argument("--sample", type=float, default=1, help="mutate: the share of its cases to send")
    parser.add_argument("--seed", type=int, default=1, help="mutate: chooses the sample")
    parser.add_argument("--only", default="", help="mutate: a pattern for the names of objects in seeds.yaml")
    parser.add_argument("--cache", type=Path, help="mutate: a file that keeps kube-apiserver's answers")
    parser.add_argument("--again", type=differing, help="mutate: only the cases in this file of --out")
    parser.add_argument("--ranges", default=RANGES, help="the Service ranges of both servers")
    parser.add_argument("--show", default="LAX,STRICT,CODE,OBJECT", help="of " + ",".join(CLASSES))
    parser.add_argument("--out", type=Path, help="a file for all differences with their requests")
    parser.add_argument("--record", action="store_true", help=f"mutate: rewrite {recording.FILE.name}")
    return parser.parse_intermixed_args()


def main() -> None:
    options = arguments()
    banner = subprocess.check_output([options.kube_apiserver, "--version"], text=True).strip()
    options.is_kijabi = banner.startswith("kijabi")
    if options.is_kijabi and (options.record or options.cache):
        raise SystemExit("--record and --cache need a real kube-apiserver")
    version = banner.split()[-1]
    level = options.level or ("1.36" if version < "v1.37" and not options.is_kijabi else "")
    with Servers() as servers:
        if options.is_kijabi:
            real = start_kijabi(servers, options.ranges, level, options.kube_apiserver)
        else:
            real = start_kubernetes(servers, options.kube_apiserver, version, options.ranges)
        log = servers.enter_context(options.out.open("w", buffering=1)) if options.out else None
        run = Run(
            real,
            start_kijabi(servers, options.ranges, level),
            options,
            log,
            Cache(options.cache, [version, GATES, options.ranges]),
        )
        for run.suite in options.suites:
            importlib.import_module(f"{__package__}.suites.{run.suite}").main(run)
            print(run.suite, dict(run.counts[run.suite]), flush=True)
    report.differences(run.differences, options.show.split(","))
    report.total(run.counts, run.explained)
    if options.record:
        recording.write(version, run.verdicts)


if __name__ == "__main__":
    main()
