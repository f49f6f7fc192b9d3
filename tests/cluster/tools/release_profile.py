"""Writes the profile by which this compiler optimises release builds, in place of any earlier one.

KIJABI_BINARY must count its branches and have keep_counts.c linked in; scripts/optimise.sh sees to that.
"""

import argparse
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from tools.typical_loads import Load, loads

DIRECTORY = Path(__file__).parents[3] / "kijabi"


def profile_path() -> Path:
    version = subprocess.check_output(["rustc", "-V"], text=True).split()[1]
    return DIRECTORY / f"rustc-{version}.profdata"


def count(load: Load, profdata: str, output: Path) -> None:
    with tempfile.TemporaryDirectory() as counts:
        subprocess.check_call(["env", f"KEEP_COUNTS={counts}", "LLVM_PROFILE_FILE=/dev/null", *load.command])
        files = list(Path(counts).glob("*.profraw"))
        if not files:
            raise SystemExit(f"nothing was counted for {' '.join(load.command)}")
        subprocess.check_call([profdata, "merge", "--sparse", "-o", output, *files])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("profdata", help="llvm-profdata, of the LLVM that `rustc -vV` names")
    profdata = parser.parse_args().profdata
    with tempfile.TemporaryDirectory() as work:
        merge = [profdata, "merge", "--sparse", "-o", f"{work}/all"]
        counted = [load for load in loads(os.environ["KIJABI_BINARY"], Path(work)) if load.weight]
        for number, load in enumerate(counted):
            count(load, profdata, Path(work, str(number)))
            merge.append(f"--weighted-input={load.weight},{work}/{number}")
        subprocess.check_call(merge)
        for earlier in DIRECTORY.glob("rustc-*.profdata"):
            earlier.unlink()
        shutil.copyfile(f"{work}/all", profile_path())


if __name__ == "__main__":
    main()
