"""Runs the stages of a group that this commit has not yet passed. A failure does not end the others."""

import argparse
import fcntl
import math
import os
import signal
import sys
from pathlib import Path

from .record import Record, Result, Verdict
from .run import Run, by_urgency, select
from .table import GROUPS, Stage

ROOT = Path(__file__).resolve().parents[3]


def row(name: str, result: Result | None, *remarks: str) -> str:
    if result is None:
        return f"{name:<26}{'no result':<22}{'; '.join(filter(None, remarks))}".rstrip()
    tests = f"tests: {result.passed} good, {result.failed} bad, {result.left_out} left out"
    has_tests = result.passed or result.failed or result.left_out
    notes = "; ".join(filter(None, [tests if has_tests else "", result.remark, *remarks]))
    return f"{name:<26}{result.verdict:<14}{result.seconds:>4} s  {notes}".rstrip()


def show(stages: list[Stage], record: Record) -> None:
    for stage in stages:
        last = None if record.has_passed(stage.name) else record.last_pass(stage.name)
        print(row(stage.name, record.read(stage.name), f"last passed at {last[1][:8]}" if last else ""))


def report(run: Run, complete: bool) -> bool:
    """Prints the results, and tells whether they are good enough."""
    print(f"== the results and logs are in {run.record.directory}")
    for name, result in run.results.items():
        print(row(name, result, "from an earlier run" if name in run.recorded else ""))
    for verdict in (Verdict.NOT_REACHED, Verdict.NOT_RUN, Verdict.FAILED):
        if names := [name for name, it in run.results.items() if it.verdict is verdict]:
            print(f"== {verdict}: {' '.join(names)}")
    results = run.results.values()
    print(f"{sum(it.passed for it in results)} passed, {sum(it.failed for it in results)} failed")
    return all(
        it.verdict is Verdict.PASSED
        or not (it.verdict is Verdict.FAILED or complete or run.stages[name].always)
        for name, it in run.results.items()
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/stages.sh", description=__doc__)
    parser.add_argument("group", choices=GROUPS)
    parser.add_argument("names", nargs="*", metavar="stage", help="a name or its first words; default: all")
    parser.add_argument("--list", action="store_true", help="print the record, and run nothing")
    parser.add_argument("--again", action="store_true", help="also run the stages that have passed")
    parser.add_argument("--complete", action="store_true", help="fail if a stage could not run")
    parser.add_argument(
        "--seconds",
        type=int,
        help="run the changed areas first, and stop after this time; 'lint' and 'test' end",
    )
    arguments = parser.parse_intermixed_args()
    stages = GROUPS[arguments.group]
    try:
        chosen = select(stages, arguments.names)
    except LookupError as error:
        parser.error(str(error))
    record = Record(Path(os.environ.get("KIJABI_STAGES") or Path.home() / ".cache/kijabi/stages"), ROOT)
    if arguments.list:
        return show(chosen, record)
    lock = (record.directory / "lock").open("w")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit(f"another run is writing {record.directory}")
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    run = Run(stages, record, math.inf if arguments.seconds is None else arguments.seconds)
    try:
        for stage in chosen if arguments.seconds is None else by_urgency(chosen, record):
            run.ensure(stage, again=arguments.again)
    except KeyboardInterrupt:
        print("== interrupted; the same command goes on from here")
        sys.exit(130)
    sys.exit(not report(run, arguments.complete))


if __name__ == "__main__":
    main()
