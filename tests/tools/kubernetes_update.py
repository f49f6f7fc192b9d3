"""Regenerates the schema table, unless a kind disappears or something new is not classified."""

import argparse
import contextlib
import io
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[2]
TABLE = ROOT / "controlplane/model/schema/kubernetes.txt"
GATES = ROOT / "controlplane/kinds/gates.txt"
MODULES = ["api", "apimachinery", "kube-aggregator", "metrics"]
# Kinds that Kubernetes has removed and that were never served.
REMOVED = {"core/v1.PodStatusResult"}


@dataclass
class Gate:
    status: str
    default: str
    items: list[str] = field(default_factory=list)


def minor(version: str) -> int:
    return int(version.split(".")[1])


def read_gates(text: str) -> list[tuple[str, Gate]]:
    gates: list[tuple[str, Gate]] = []
    status = ""
    for line in text.splitlines():
        if line.startswith("    "):
            gates[-1][1].items.append(line.strip())
        elif line.startswith("  "):
            name, default = line.split()
            gates.append((name, Gate(status, default)))
        else:
            status = line.partition(":")[0]
    return gates


def read_table(text: str) -> dict[str, list[str]]:
    """The flags of each PACKAGE.TYPE and PACKAGE.TYPE.FIELD."""
    items, package, holder = {}, "", ""
    for line in text.splitlines():
        words = line.split()
        if line.startswith("package "):
            package = words[1]
        elif line.startswith("type "):
            holder = f"{package}.{words[1]}"
            items[holder] = words[2:]
        elif line.startswith("  "):
            name = words[2].rpartition(".")[2] if words[0] == "inline" else words[0]
            items[f"{holder}.{name}"] = words[3:]
    return items


def schema_problems(before: str, after: str, gates: str, level: int) -> Iterator[str]:
    old, new = read_table(before), read_table(after)
    listed = {item: gate.status for _, gate in read_gates(gates) for item in gate.items}
    for name in sorted(old.keys() - new.keys() - REMOVED):
        if "kind" in old[name]:
            yield f"kind {name} has disappeared"
    for name in sorted(listed.keys() - new.keys()):
        yield f"{name} of {GATES.name} is not in the schema"
    for name in sorted(new.keys() - old.keys()):
        marker = [flag for flag in new[name] if flag.startswith("gate=")]
        is_kind = "kind" in new[name] and not name.endswith("List")
        # The fields of a new type are reached only through a new field or kind.
        if not (is_kind or marker or name.rpartition(".")[0] in old):
            continue
        if name not in listed:
            yield " ".join(["kind" if is_kind else "field", name, "is not classified", *marker])
        elif listed[name] not in ("off", "warn", "accept", f"1.{level}"):
            yield f"{name} is new, so it must be off or wait for the level 1.{level}"


def group_problems(api: Path, table: str) -> Iterator[str]:
    for package in sorted(api.glob("*/v[0-9]")):
        if f"\npackage {package.relative_to(api)} " not in table:
            yield f"package {package.relative_to(api)} is stable and not in generate.py"


def gate_problems(upstream: list[dict[str, Any]], gates: str, level: int) -> Iterator[str]:
    own = dict(read_gates(gates))
    for feature in upstream:
        stages = [
            stage
            for stage in feature["versionedSpecs"]
            if minor(stage["version"]) <= level
            and minor(stage.get("minCompatibilityVersion") or "1.0") < level
        ]
        if not stages:
            continue
        name, is_on = feature["name"], stages[-1]["default"]
        default = "on" if is_on else "off"
        if name not in own:
            yield f"gate {name} is not classified; it is {default} by default"
        elif is_on != (own[name].default != "off"):
            yield f"gate {name} is now {default} by default"
        elif is_on and own[name].status == "off":
            yield f"gate {name} is on by default and not implemented"


def conformance_problems(upstream: list[dict[str, Any]]) -> Iterator[str]:
    names: set[str] = set()

    class Collector:
        def pytest_itemcollected(self, item: pytest.Item) -> None:
            names.update(name for mark in item.iter_markers("conformance") for name in mark.args)

    plugins = ["-p", "xdist.plugin", "-p", "pytest_timeout"]
    with contextlib.chdir(ROOT / "tests/cluster"), contextlib.redirect_stdout(io.StringIO()) as output:
        if pytest.main(["--collect-only", "-q", *plugins], [Collector()]):
            sys.exit(output.getvalue()[-2000:])
    # pytest has made the harness importable.
    from harness.report import named, plain_names

    codenames = plain_names(upstream)
    covered = {found[0] for name in names if len(found := named(name, codenames)) == 1}
    yield from (f"no test covers {code}" for code in codenames if code not in covered)


def download(version: str) -> Path:
    """Returns the directory that has the modules."""
    if not shutil.which("go"):
        sys.exit("go is needed to download the modules of Kubernetes' API")
    names = [*MODULES, "apiextensions-api" if minor(version) >= 38 else "apiextensions-apiserver"]
    directory = Path(subprocess.check_output(["go", "env", "GOMODCACHE"], text=True).strip(), "k8s.io")
    for name in (f"{name}@{version}" for name in names):
        partial = directory.parent / f"cache/download/k8s.io/{name.replace('@', '/@v/')}.partial"
        if partial.exists() or not (directory / name).is_dir():
            # An older Go unpacks a module before it reports that it could not compile it.
            command, local = (
                ["timeout", "90", "go", "mod", "download", f"k8s.io/{name}"],
                {"GOTOOLCHAIN": "local"},
            )
            done = subprocess.run(command, cwd="/", env=os.environ | local, capture_output=True, text=True)
            if partial.exists() or not (directory / name).is_dir():
                sys.exit(f"cannot download k8s.io/{name}: {done.stderr.strip() or 'timed out'}")
    return directory


def main() -> None:
    own = re.findall(r'GIT_VERSION: &str = "(.*)"', (ROOT / "controlplane/model/src/version.rs").read_text())[
        0
    ]
    parser = argparse.ArgumentParser(prog="kubernetes.sh", description=__doc__)
    parser.add_argument("--gates", type=Path, help="Kubernetes' versioned_feature_list.yaml")
    parser.add_argument("--conformance", type=Path, help="Kubernetes' conformance.yaml")
    parser.add_argument(
        "--try", dest="other", metavar="v1.MM.P", help="check that version, and write nothing"
    )
    parser.add_argument(
        "--download", action="store_true", help="only fetch the modules, and print their directory"
    )
    options = parser.parse_args()
    if not re.fullmatch(r"v1\.\d+\.\d+\S*", options.other or own):
        parser.error("a version has the form v1.38.0")
    version = (options.other or own).replace("v1.", "v0.", 1)
    modules, gates, level = download(version), GATES.read_text(), minor(version)
    if options.download:
        print(modules)
        return
    table = subprocess.check_output(
        [sys.executable, TABLE.with_name("generate.py"), modules, version], text=True
    )
    problems = list(schema_problems(TABLE.read_text(), table, gates, level))
    problems += group_problems(modules / f"api@{version}", table)
    # Written only when all is classified: afterwards nothing in it counts as new.
    if not problems and not options.other:
        if table != TABLE.read_text():
            TABLE.write_text(table)
        print(f"{TABLE.name} is that of {own}")
    if options.gates:
        problems += gate_problems(yaml.safe_load(options.gates.read_text()), gates, level)
    if options.conformance:
        problems += conformance_problems(yaml.safe_load(options.conformance.read_text()))
    problems += (
        f"not checked: give --{name}" for name in ("gates", "conformance") if not vars(options)[name]
    )
    sys.exit("\n".join(problems) or None)


if __name__ == "__main__":
    main()
