"""What `kijabi status` and `kijabi doctor` say, and the commands that they name."""

import re
import shlex

from harness import eventually
from harness.machines import Machine

from .cluster import Cluster


def complains(cluster: Cluster, machine: Machine, text: str, *variables: str) -> str:
    """Waits for a problem in the status, and returns it."""

    def problem() -> str:
        problems = cluster.status(machine, *variables)["problems"]
        assert (found := [it for it in problems if text in it]), problems
        return found[0]

    return eventually(problem, f"{text!r} in the status of {machine}", pause=1)


def remedy(cluster: Cluster, machine: Machine, start: str) -> str:
    """The command at the end of a problem."""
    return start + complains(cluster, machine, start).partition(start)[2]


def failures(machine: Machine, *variables: str) -> dict[str, str]:
    """The doctor's failed checks, by name."""
    code, said = machine.attempt(f"env {shlex.join(variables)} kijabi doctor")
    found = {name.strip(): text for name, text in re.findall(r"^FAIL  (.{14})(.*(?:\n .*)*)", said, re.M)}
    assert bool(code) == bool(found), said
    return found


def diagnoses(machine: Machine, pattern: str, *variables: str) -> str:
    """Waits for a failed check of the doctor, and returns the match."""

    def finding() -> str:
        failed = failures(machine, *variables)
        assert (found := re.search(pattern, "\n".join(failed.values()))), failed
        return found[0]

    return eventually(finding, f"{pattern!r} from the doctor on {machine}", pause=5)


def are_true(cluster: Cluster) -> None:
    """Between steps, both complain exactly while a machine is off."""
    if cluster.program:
        return
    off = [it for it in cluster.machines if not it.is_on]
    asked = cluster.working(cluster.masters) if off else cluster.machines
    for machine in asked:
        problems = " ".join(cluster.status(machine)["problems"])
        assert bool(problems) == bool(off) and all(it.name in problems for it in off), (machine, problems)
    failed = failures(machine := asked[cluster.generation % len(asked)])
    # The speed of the disk depends on the load of the host.
    assert bool(failed.keys() - {"disk"}) == bool(off), (machine, failed)
