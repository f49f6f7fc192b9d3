"""A newcomer's shell, for pages that are pasted from top to bottom.

It has its own network, processes and /tmp, and no variables but HOME and the system's PATH. It starts in a
checkout where the programs of `make up` are built. Its `cargo` only notes in ~/builds that it was called.
"""

import re
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path

from .lab import ROOT
from .wait import TIMEOUT

HOME = "/run/visitor"
PATH = f"{HOME}/.cargo/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
CARGO = '#!/bin/sh\nif [ "$1" = --version ]; then echo cargo 1.999.0; else echo "$*" >>~/builds; fi\n'


def _prepare(user: str, brought: Mapping[str, Path | str]) -> str:
    programs = {f"programs/bin/{it}": it for it in ("etcd", "etcdctl", "kubectl")}
    programs["target/debug/kijabi"] = "kijabi"
    mounts = {f".cache/kijabi/{place}": shutil.which(it) or it for place, it in programs.items()}
    [rocksdb] = set(re.findall(r"rocksdb-\d[\w.-]+", (ROOT / "scripts/env.sh").read_text()))
    lines = [
        f"ip link set lo up; mount -t tmpfs -o size=99g,mode=755 none /run; mkdir {HOME}; cd {HOME}",
        f"mkdir -p kijabi .cargo/bin .cache/kijabi/{{{rocksdb},programs/bin,target/{{debug,release}}}}",
        f"cp -r {shlex.quote(str(ROOT))}/{{Cargo.toml,Makefile,examples,scripts}} kijabi",
        f"ar crs .cache/kijabi/{rocksdb}/librocksdb.a",
        f"printf %s {shlex.quote(CARGO)} >.cargo/bin/cargo; chmod +x .cargo/bin/cargo; chown -R {user} .",
    ]
    for place, source in {**mounts, **brought}.items():
        create = "mkdir" if Path(source).is_dir() else "touch"
        lines.append(f"{create} {place}; mount --bind -o ro {shlex.quote(str(source))} {place}")
    return "\n".join([*lines, "mount -t tmpfs -o size=99g none /tmp; cd kijabi"])


def beside_an_etcd(blocks: Iterable[str]) -> list[str]:
    """The blocks, for a reader whose own etcd is on the default ports and in the variable. It gets no write."""
    start = """export ETCDCTL_ENDPOINTS=127.0.0.1:2379
        ~/.cache/kijabi/programs/bin/etcd --data-dir /tmp/own-etcd 2>/dev/null & own=$!
        until ~/.cache/kijabi/programs/bin/etcdctl put own key >/dev/null 2>&1; do sleep 1; done
        revision() { ETCDCTL_ENDPOINTS=127.0.0.1:2379 etcdctl get own -w fields | grep Revision; }
        before=$(PATH=$PATH:~/.cache/kijabi/programs/bin revision)"""
    return [start, *blocks, 'after=$(revision); test "$before" = "$after"; kill $own; wait $own || true']


def visit(
    blocks: Iterable[str],
    user: str = "nobody",
    brought: Mapping[str, Path | str] = {},
    timeout: int = TIMEOUT,
) -> str:
    """Pastes the blocks and returns what they print. `brought` names further files for the home directory.

    A failed command or an unset variable fails it, also in a shell that an earlier block has opened.
    """
    shell = (
        f"setpriv --reuid={user} --regid=$(id -g {user}) --clear-groups env -i HOME={HOME} PATH={PATH} bash"
    )
    private = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    # The first process of a namespace ignores signals, so the visitor's shell is its child.
    command = [*private, "bash", "-ec", f"{_prepare(user, brought)}\n{shell}; exit"]
    pasted = "".join(f"set -euo pipefail\n{block}\n" for block in [*blocks, "echo pasted to the end"])
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
        try:
            subprocess.run(command, input=pasted, stdout=output, stderr=errors, text=True, timeout=timeout)
        except subprocess.TimeoutExpired as expired:
            print(f"it did not end within {expired.timeout} s")
        output.seek(0)
        errors.seek(0)
        said = output.read()
        assert said.endswith("pasted to the end\n"), f"{said}\n--- standard error:\n{errors.read()[-6000:]}"
    return said.removesuffix("pasted to the end\n")
