"""The loads that a release build is optimised for."""

import sys
from dataclasses import dataclass
from pathlib import Path


@dataclass
class Load:
    command: list[str]
    # How often it counts in the compiler's profile; with 0 it only shows which code is resident.
    weight: int = 1


def loads(program: str, work: Path) -> list[Load]:
    def store(members: int, *names: str) -> list[str]:
        compare = [program, "bench", "compare", f"--members={members}", "--rounds=1", f"--out={work}/compare"]
        return compare + [f"--only={name}" for name in names]

    tool = [sys.executable, "-m"]
    return [
        Load([program, "bench", "cluster", "--nodes=500", "--pods=3000", "--idle=10s", "--quiet"], 6),
        Load([*tool, "tools.request_cost", "--history", "--rounds=1"]),
        Load([*tool, "tools.history_cost", "--rounds=1"]),
        Load(store(3, "put, 1000 clients", "get, 1000 clients", "fan-out to 100 "), 2),
        Load(store(1, "kubernetes", "list of", "fan-out to 100 ")),
        Load([*tool, "tools.idle_cost", "--settle=10", "--seconds=10"], 0),
    ]
