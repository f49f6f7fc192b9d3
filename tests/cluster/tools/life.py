"""Runs the model of a cluster's life (life/model.py) for some seeds, as root.

Usage: scripts/cluster-tests.sh tool life SEED|FIRST..END [--length N | --steps NAME,NAME]
With KIJABI_OLDER_BINARY, a seed that has the step `upgrade` begins on that program.
"""

import argparse
import sys
import traceback

from life import model


def seeds(text):
    first, _, end = text.partition("..")
    return range(int(first), int(end or int(first) + 1))


def steps(text):
    if unknown := set(text.split(",")) - set(model.STEPS):
        raise argparse.ArgumentTypeError(f"no step {', '.join(sorted(unknown))}")
    return text.split(",")


def main():
    parser = argparse.ArgumentParser(prog="life", description=__doc__)
    parser.add_argument("seeds", type=seeds)
    parser.add_argument("--length", type=int, default=model.LENGTH, help="steps that a seed draws")
    parser.add_argument("--steps", type=steps, help=f"these instead, out of: {', '.join(model.STEPS)}")
    arguments = parser.parse_args()
    failed = []
    for seed in arguments.seeds:
        try:
            model.live(seed, arguments.steps or model.draw(seed, arguments.length))
        except AssertionError:
            traceback.print_exc()
            failed.append(seed)
    print(f"{len(arguments.seeds) - len(failed)} of {len(arguments.seeds)} seeds passed; failed: {failed}")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
