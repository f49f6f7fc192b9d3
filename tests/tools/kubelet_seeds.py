"""Plays seeds of disturbances on Kijabi's agent, and prints where it differs from the recorded kubelet.

With --record it plays them on a real kubelet instead, and writes kubelet/seeds.jsonl.
"""

import argparse
import json
import signal
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from threading import Lock

from kubelet import hosts, seeds
from kubelet.case import Json

WRITING = Lock()


def play(seed: int, programs: Path | None) -> list[str]:
    with hosts.disposable(programs) as host:
        if not programs:
            return seeds.replay(host, seed)
        plan: Json = dict(seed=seed, **seeds.draw(seed))
        plan["answers"] = seeds.Play(host, plan, None).run()
    with WRITING:
        plans = sorted((seeds.read() | {seed: plan}).items())
        seeds.RECORDINGS.write_text("".join(json.dumps(it, separators=(",", ":")) + "\n" for _, it in plans))
    return []


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seeds", nargs="*", type=int, help="all recorded ones if not given")
    parser.add_argument("--record", type=Path, metavar="DIR", help="the directory with the kubelet")
    parser.add_argument("--jobs", type=int, default=3, help="seeds at a time")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options, failed = parser.parse_args(), 0
    pool, programs = ThreadPoolExecutor(options.jobs), options.record and options.record.resolve()
    try:
        plays = {pool.submit(play, seed, programs): seed for seed in options.seeds or seeds.read()}
        for done in as_completed(plays):
            error = done.exception()
            found = ["".join(traceback.format_exception(error))] if error else done.result()
            print(f"seed {plays[done]}", *found, sep="\n    ", flush=True)
            failed += bool(found)
    finally:
        pool.shutdown(cancel_futures=True)
    print(f"{failed} of {len(plays)} seeds failed")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
