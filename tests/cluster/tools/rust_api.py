"""Compares the public Rust items of this checkout with those of an earlier release.

Usage: scripts/cluster-tests.sh tool rust_api SOURCE_DIRECTORY

It fails if an item is gone or has another signature, if a constant other than a version has another value,
if a struct or enum has grown so that literals or matches break, or if a crate that was written against the
release no longer builds. cargo-semver-checks compares no types of parameters, and takes an item that another
crate of the workspace now defines for removed.
"""

import functools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness.lab import ROOT

Json = dict[str, Any]
# Those of the auto traits that stable Rust can name and that callers rely on.
AUTO_TRAITS = {"Send", "Sync", "Unpin"}
# Fields whose type was never exported and has another name now. No caller can have written the old one.
RENAMED = {("kijabi_inspect::Command::Why::0", "field Why"): "field Subject"}
VERSIONS = re.compile("VERSION|NEWEST|CURRENT|COMMIT")
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"), "lint")
# Types are compared by name, so only a build shows that those of other projects are still the same.
CALLER = """
pub fn class(claim: &k8s_openapi::api::core::v1::PersistentVolumeClaim) -> &str {
    kijabi_client::volumes::class_of_claim(claim)
}
pub fn message(error: &kube::Error) -> String {
    kijabi_client::message_of(error)
}
"""


def documents(source: Path) -> dict[str, Json]:
    """rustdoc's JSON of each of Kijabi's libraries outside `tests/`."""
    cargo = ["--locked", f"--manifest-path={source}/Cargo.toml"]
    found = json.loads(
        subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1", *cargo])
    )
    shipped = [it for it in found["packages"] if not it["manifest_path"].startswith(f"{source}/tests/")]
    ours = [it for it in shipped if it["name"].startswith("kijabi")]
    names = [one["name"] for it in ours for one in it["targets"] if one["kind"] == ["lib"]]
    for old in TARGET.glob("doc/*.json"):
        old.unlink()
    # Cargo goes by the files' times, and would take what it has built of the other source for current.
    packages = [f"--package={it['name']}" for it in found["packages"]]
    subprocess.run(["cargo", "clean", "--quiet", f"--target-dir={TARGET}", *packages, *cargo], check=True)
    with tempfile.TemporaryDirectory() as directory:
        # Only rustdoc gets this variable: build scripts would take it for a nightly compiler.
        rustdoc = Path(directory, "rustdoc")
        flags = "-Zunstable-options -w json --document-hidden-items"
        rustdoc.write_text(f'#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc "$@" {flags}\n')
        rustdoc.chmod(0o755)
        command = ["cargo", "doc", "--quiet", "--workspace", "--lib", "--no-deps", *cargo]
        variables = {"RUSTDOC": str(rustdoc), "CARGO_TARGET_DIR": str(TARGET)}
        subprocess.run(command, env=os.environ | variables, check=True)
    return {it: json.loads((TARGET / f"doc/{it}.json").read_text()) | {"source": str(source)} for it in names}


def value_of(crate: Json, constant: Json) -> str:
    """What rustdoc has evaluated, or else the literals in the constant's source."""
    if evaluated := kind_of(constant)[1].get("const", {}).get("value"):
        return evaluated
    span = constant["span"]
    lines = Path(crate["source"], span["filename"]).read_text().splitlines()
    text = "\n".join(lines[span["begin"][0] - 1 : span["end"][0]]).partition("=")[2]
    literals = re.findall(r'//.*|("(?:\\[\s\S]|[^"\\])*"|\b(?:\d\w*|true|false|from_\w+)\b)', text)
    return " ".join(filter(None, literals))


def take_auto_traits(old: dict[str, set[str]], new: dict[str, set[str]]) -> str:
    """rustdoc shows no auto traits of hidden types. Moves those that seem lost from `old` into Rust source."""
    bounds = []
    for path in old.keys() & new.keys():
        for trait in AUTO_TRAITS:
            if (promise := f"implements {trait}") in old[path] - new[path]:
                old[path].remove(promise)
                bounds.append(f"{path}: {trait},")
    return f"pub fn auto_traits() where {' '.join(bounds)} {{}}"


def caller_builds(release: Path, source: str) -> bool:
    """Builds the release's example and `source` against this checkout, with the release's dependencies."""
    pinned = tomllib.loads((release / "Cargo.toml").read_text())["workspace"]["dependencies"]
    used = {it: pinned[it] for it in ("etcd-client", "k8s-openapi", "kube", "tempfile", "tokio")}
    ours = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["dependencies"]
    for name in {"kijabi-server", *re.findall(r"kijabi[-\w]+", source.replace("_", "-"))}:
        used[name] = {"path": str(ROOT / ours[name]["path"])}
    manifest = ["[package]", 'name = "caller"', 'edition = "2024"']
    for name, keys in used.items():
        pairs = keys.items() if isinstance(keys, dict) else [("version", keys)]
        manifest += [f"[dependencies.{name}]", *(f"{key} = {json.dumps(it)}" for key, it in pairs)]
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "src").mkdir()
        Path(directory, "Cargo.toml").write_text("\n".join(manifest))
        Path(directory, "src/lib.rs").write_text(source)
        shutil.copy(release / "examples/store/client.rs", Path(directory, "src/main.rs"))
        shutil.copy(ROOT / "Cargo.lock", directory)
        command = ["cargo", "check", f"--manifest-path={directory}/Cargo.toml", f"--target-dir={TARGET}"]
        return subprocess.run(command, check=False).returncode == 0


def kind_of(item: Json) -> tuple[str, Any]:
    [pair] = item["inner"].items()
    return pair


class Api:
    """The public paths of a workspace, each with what a caller can rely on."""

    def __init__(self, crates: dict[str, Json]) -> None:
        self.crates = crates
        self.ids = {
            (tuple(it["path"]), it["kind"]): id
            for crate in crates.values()
            for id, it in crate["paths"].items()
            if it["crate_id"] == 0
        }

    def resolve(self, crate: Json, id: object) -> tuple[Json, Json | None]:
        """An item and the crate that defines it; no item for one from outside the workspace."""
        if str(id) in crate["index"]:
            return crate, crate["index"][str(id)]
        known = crate["paths"].get(str(id), {"path": [""], "kind": ""})
        home = self.crates.get(known["path"][0], crate)
        return home, home["index"].get(self.ids.get((tuple(known["path"]), known["kind"])))

    def text(self, crate: Json, value: Any) -> str:
        """Any part of a signature. A type is its own name, so that it may move."""
        show = functools.partial(self.text, crate)
        match value:
            case {"path": str(), "id": id, "args": arguments}:
                home, item = self.resolve(crate, id)
                if item and not arguments and (alias := item["inner"].get("type_alias")):
                    return self.text(home, alias["type"])
                return crate["paths"].get(str(id), {"path": [value["path"]]})["path"][-1] + show(arguments)
            case {"angle_bracketed": parts}:
                return f"<{inside}>" if (inside := show(parts["args"] + parts["constraints"])) else ""
            case {"borrowed_ref": it}:
                lifetime = "'static " if it["lifetime"] == "'static" else ""
                return f"&{lifetime}{'mut ' * it['is_mutable']}{show(it['type'])}"
            case {"inputs": inputs, "output": output, "is_c_variadic": _}:
                return f"({show([it for _, it in inputs])}) -> {show(output)}"
            case {"slice": it}:
                return f"[{show(it)}]"
            case {"tuple": it}:
                return f"({show(it)})"
            case dict():
                return " ".join(filter(None, map(show, value.values())))
            case list():
                return ", ".join(filter(None, map(show, value)))
        return value if isinstance(value, str) and value != "none" else ""

    def items(self) -> dict[str, set[str]]:
        found: dict[str, set[str]] = {}
        for name, crate in self.crates.items():
            for path, promise in self.walk(crate, crate["index"][str(crate["root"])], name):
                found.setdefault(path, set()).add(promise)
        return found

    def below(self, crate: Json, ids: list[Any], path: str) -> Iterator[tuple[str, str]]:
        for item in filter(None, (crate["index"].get(str(it)) for it in ids)):
            use = item["inner"].get("use")
            if not use:
                yield from self.walk(crate, item, f"{path}::{item['name']}")
                continue
            home, target = self.resolve(crate, use["id"])
            own = path if use["is_glob"] else f"{path}::{use['name']}"
            if target:
                yield from self.walk(home, target, own)
            else:
                yield own, "from outside: " + use["source"].rsplit("::", 1)[-1]

    def walk(self, crate: Json, item: Json, path: str) -> Iterator[tuple[str, str]]:
        kind, inner = kind_of(item)
        show = functools.partial(self.text, crate)
        if kind in ("constant", "assoc_const") and not VERSIONS.search(item["name"]):
            yield path, f"= {value_of(crate, item)}"
        if kind == "module":
            yield path, kind
            yield from self.below(crate, inner["items"], path)
        elif kind == "function":
            yield (
                path,
                f"{'async ' * inner['header']['is_async']}fn {show(inner['generics'])}{show(inner['sig'])}",
            )
        elif kind in ("struct", "enum", "variant"):
            yield from self.data_type(crate, item, path)
        elif kind == "trait":
            members = [crate["index"][str(it)] for it in inner["items"]]
            required = [
                it["name"] for it in members if it["inner"].get("function", {}).get("has_body") is False
            ]
            yield path, f"trait that requires {', '.join(sorted(required))}"
            yield from self.below(crate, inner["items"], path)
        elif kind == "struct_field":
            yield path, f"field {show(inner)}"
        else:
            yield path, f"{kind} {show(inner.get('type')) if isinstance(inner, dict) else ''}"

    def data_type(self, crate: Json, item: Json, path: str) -> Iterator[tuple[str, str]]:
        kind, inner = kind_of(item)
        yield path, kind
        shape = inner.get("kind", inner)
        shape = {} if isinstance(shape, str) else shape.get("plain") or shape.get("struct") or shape
        parts = shape.get("fields") or shape.get("variants") or shape.get("tuple") or []
        is_open = shape.get("has_stripped_fields") or shape.get("has_stripped_variants") or None in parts
        if not is_open and "non_exhaustive" not in item["attrs"]:
            yield path, f"has exactly {', '.join(sorted(crate['index'][str(it)]['name'] for it in parts))}"
        yield from self.below(crate, parts, path)
        for block in (crate["index"][str(it)]["inner"]["impl"] for it in inner.get("impls", [])):
            if not block["trait"]:
                yield from self.below(crate, block["items"], path)
            elif not block["blanket_impl"] and not block["is_negative"]:
                trait = self.text(crate, block["trait"])
                if trait in AUTO_TRAITS or not block["is_synthetic"] and trait != "StructuralPartialEq":
                    yield path, f"implements {trait}"


def breaks(old: dict[str, set[str]], new: dict[str, set[str]]) -> dict[str, str]:
    """What each path has lost. The members of an item that is gone are left out."""
    found = {}
    for path, promises in sorted(old.items()):
        if path not in new and path.rsplit("::", 1)[0] in new.keys() | {path}:
            found[path] = "is gone"
        elif path in new and (lost := {RENAMED.get((path, it), it) for it in promises} - new[path]):
            found[path] = f"was {sorted(lost)}, is {sorted(new[path] - promises)}"
    return found


def main() -> None:
    release = Path(sys.argv[1]).resolve()
    old, new = (Api(documents(it)).items() for it in (release, ROOT))
    caller = CALLER + take_auto_traits(old, new)
    found = breaks(old, new)
    for path, why in found.items():
        print(path, why)
    print(f"of {len(old)} public paths, {len(found)} have changed")
    sys.exit(not caller_builds(release, caller) or bool(found) or not old)


if __name__ == "__main__":
    main()
