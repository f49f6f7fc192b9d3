"""Runs the model of a cluster's life (life/model.py) for some seeds, as root.

Usage: scripts/cluster-tests.sh tool life SEED|FIRST..END [--jobs N] [--length N | --steps NAME,NAME]
Several of them are separated by commas.
The step `upgrade` needs KIJABI_OLDER_BINARY; a seed that has it begins on that program.
"""

import argparse
import os
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor, as_completed

from life import model


def seeds(text):
    ranges = (part.partition("..") for part in text.split(","))
    return [seed for first, _, end in ranges for seed in range(int(first), int(end or int(first) + 1))]


def steps(text):
    if unknown := set(text.split(",")) - set(model.STEPS):
        raise argparse.ArgumentTypeError(f"no step {', '.join(sorted(unknown))}")
    return text.split(",")


def in_turn(plans):
    """Yields each seed and whether it passed."""
    for seed, names in plans.items():
        try:
            model.live(seed, names)
        except AssertionError:
            traceback.print_exc()
            yield seed, False
        else:
            yield seed, True


def side_by_side(plans, jobs):
    """The same with a process for each seed, whose output is printed when it ends."""

    def live(seed):
        command = [sys.executable, "-m", "tools.life", str(seed), "--steps", ",".join(plans[seed])]
        return seed, subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    pool = ThreadPoolExecutor(jobs)
    try:
        for future in as_completed([pool.submit(live, seed) for seed in plans]):
            seed, done = future.result()
            print(done.stdout, end="", flush=True)
            yield seed, done.returncode == 0
    finally:
        pool.shutdown(cancel_futures=True)


def main():
    parser = argparse.ArgumentParser(prog="life", description=__doc__)
    parser.add_argument("seeds", type=seeds)
    parser.add_argument("--jobs", type=int, default=1, help="seeds that run at a time")
    parser.add_argument("--length", type=int, default=model.LENGTH, help="steps that a seed draws")
    parser.add_argument("--steps", type=steps, help=f"these instead, out of: {', '.join(model.STEPS)}")
    arguments = parser.parse_args()
    if not os.environ.get(model.OLDER):
        if not arguments.steps:
            print(f"SKIPPED the step upgrade: {model.OLDER} names no older program")
        elif "upgrade" in arguments.steps:
            parser.error(f"the step upgrade needs an older program in {model.OLDER}")
    plans = {seed: arguments.steps or model.draw(seed, arguments.length) for seed in arguments.seeds}
    outcomes = side_by_side(plans, arguments.jobs) if arguments.jobs > 1 else in_turn(plans)
    failed = sorted(seed for seed, passed in outcomes if not passed)
    if len(plans) > 1:
        print(f"{len(plans) - len(failed)} of {len(plans)} seeds passed; failed: {failed}")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
