"""Puts the bugs of a simulation's bugs.toml into a copy of the source, and lets the simulation look for each."""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).resolve().parents[2]
Bugs = dict[str, dict[str, Any]]
CONTROL_BUGS: Bugs = tomllib.loads((ROOT / "tests/control-simulation/bugs.toml").read_text())
BUGS: Bugs = tomllib.loads((ROOT / "tests/simulation/bugs.toml").read_text())


def planted(bugs: Bugs = BUGS) -> dict[str, str]:
    """The text of each file that has a bug. KIJABI_BUG switches one on."""
    files: dict[str, str] = {}
    for name, bug in bugs.items():
        switch = f'std::env::var_os("KIJABI_BUG").is_some_and(|it| it == "{name}")'
        for change in (bug, *bug.get("also", [])):
            file, after = change["file"], change["after"]
            text = files.get(file) or (ROOT / file).read_text()
            if text.count(after) != 1:
                raise LookupError(f"{name}: {after!r} must occur once in {file}")
            files[file] = text.replace(after, f"{after} {change['insert'].replace('BUG', switch)}")
    return files


def copy_with_bugs(source: Path) -> None:
    """Writes only what has changed, because cargo goes by the files' times."""
    changed = planted(BUGS | CONTROL_BUGS)
    wanted = set()
    for directory, children, names in os.walk(ROOT):
        children[:] = [it for it in children if it not in (".git", "target", "dist", "__pycache__")]
        for original in (Path(directory, name) for name in names):
            name = str(original.relative_to(ROOT))
            content = changed[name].encode() if name in changed else original.read_bytes()
            wanted.add(copy := source / name)
            if not copy.is_file() or copy.read_bytes() != content:
                copy.parent.mkdir(parents=True, exist_ok=True)
                copy.write_bytes(content)
            shutil.copymode(original, copy)
    for path in list(source.rglob("*")):
        if path.is_file() and path not in wanted:
            path.unlink()


def build(control: bool) -> Path:
    """With a target directory of its own, so that no other build can pick up a bug. Both simulations share it."""
    directory = Path(os.environ.get("CARGO_TARGET_DIR") or Path.home() / ".cache/kijabi/target", "planted")
    source, target = directory / "source", directory / "target"
    copy_with_bugs(source)
    environment = os.environ | {"CARGO_TARGET_DIR": str(target)}
    subprocess.run([source / "scripts/simulate.sh", *["control"] * control, "0"], env=environment, check=True)
    return target / "quick" / ("kijabi-control-simulation" if control else "kijabi-simulation")


def ranges_for(name: str, seeds: str) -> list[str]:
    """A bug of the control plane needs only the seeds that begin with its theme."""
    if name not in CONTROL_BUGS or ".." not in seeds:
        return [seeds]
    *drawn, _ = yaml.safe_load((ROOT / "tests/control-simulation/themes.yaml").read_text())
    index = [theme["name"] for theme in drawn].index(CONTROL_BUGS[name]["theme"])
    return [str(seed) for seed in range(*map(int, seeds.split(".."))) if seed % len(drawn) == index]


def search(program: Path, name: str, seeds: str) -> str | None:
    """The first seed that fails with the bug, and its rule. It must pass without the bug."""
    options = [f"--schedule={ROOT / BUGS[name]['schedule']}"] if "schedule" in BUGS.get(name, {}) else []

    def simulate(seeds: str, bug: str) -> subprocess.CompletedProcess[str]:
        command = [str(program), seeds, "--fail-fast", *options]
        return subprocess.run(command, env=os.environ | {"KIJABI_BUG": bug}, capture_output=True, text=True)

    failure = re.search(r"^seed (\d+) FAILED: (.{0,100})", simulate(seeds, name).stdout, re.MULTILINE)
    if failure and simulate(failure[1], "").returncode:
        sys.exit(f"seed {failure[1]} fails without any bug")
    return f"seed {failure[1]}, {failure[2]}" if failure else None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("bugs", nargs="*", help="default: all")
    parser.add_argument("--seeds", default="0..1000", help="default: %(default)s")
    parser.add_argument("--program", type=Path, help="a simulation that was built with the bugs")
    parser.add_argument("--control", action="store_true", help="the control plane's instead of the store's")
    parser.add_argument("--build-only", action="store_true", help="look for none")
    arguments = parser.parse_args()
    bugs = CONTROL_BUGS if arguments.control else BUGS
    if unknown := set(arguments.bugs) - set(bugs):
        parser.error(f"no such bug: {', '.join(sorted(unknown))}")
    missed = False
    program = arguments.program or build(arguments.control)
    for name in [] if arguments.build_only else arguments.bugs or bugs:
        searches = (search(program, name, seeds) for seeds in ranges_for(name, arguments.seeds))
        found = next(filter(None, searches), None)
        print(f"{name}: {found or 'NOT FOUND'}", flush=True)
        missed |= not found
    sys.exit(missed)


if __name__ == "__main__":
    main()
