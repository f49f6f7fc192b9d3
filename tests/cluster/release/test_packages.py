"""Every package has the same program, of this commit, and the licences."""

import hashlib
import io
import json
import lzma
import subprocess
import tarfile
import tomllib

import pytest

from harness.lab import ROOT, run

VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
ARCH = run("dpkg", "--print-architecture").strip()
WANTED = ["bin/kijabi", *(f"doc/kijabi/{it}" for it in ("LICENSE", "NOTICE", "third-party-licences.txt.xz"))]


def wanted_files(data):
    """From a tar archive, or from an image's layers."""
    found = {}
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        for entry in filter(tarfile.TarInfo.isfile, archive):
            content = archive.extractfile(entry).read()
            found |= {it: content for it in WANTED if entry.name.endswith(it)}
            is_blob = "blobs/" in entry.name and not content.startswith(b"{")
            if is_blob or entry.name.endswith(".tar"):
                found |= wanted_files(content)
    return found


@pytest.fixture(scope="module")
def of_deb(dist):
    [package] = dist.glob(f"kijabi_*_{ARCH}.deb")
    return wanted_files(subprocess.check_output(["dpkg-deb", "--fsys-tarfile", package]))


def test_each_file_has_its_checksum(dist):
    sums = dict(line.split()[::-1] for line in (dist / "SHA256SUMS").read_text().splitlines())
    files = [it for it in dist.iterdir() if it.name != "SHA256SUMS"]
    assert sums == {it.name: hashlib.sha256(it.read_bytes()).hexdigest() for it in files}


@pytest.mark.parametrize("ending", ["tar.gz", "oci.tar", "cluster.tar"])
def test_it_has_what_the_debian_package_has(dist, of_deb, ending):
    found = wanted_files((dist / f"kijabi-{VERSION}-{ARCH}.{ending}").read_bytes())
    assert [it for it in WANTED if found[it] != of_deb[it]] == []


def test_licences(of_deb):
    assert of_deb["doc/kijabi/NOTICE"] == (ROOT / "NOTICE").read_bytes()
    licences = lzma.decompress(of_deb[WANTED[-1]]).decode(errors="replace")
    assert all(f"\n{crate} " in licences for crate in ("openraft", "tokio", "librocksdb-sys"))


def test_the_program(of_deb, tmp_path):
    program = tmp_path / "kijabi"
    program.write_bytes(of_deb["bin/kijabi"])
    program.chmod(0o755)
    commit = run("git", "-C", ROOT, "rev-parse", "HEAD").strip()
    assert run(program, "--version") == f"kijabi {VERSION} ({commit[:8]})\n"
    served = run(program, "test-cluster", "--", "kubectl", "get", "--raw", "/version")
    assert json.loads(served)["gitCommit"] == commit
    assert "NEEDED" not in run("readelf", "--dynamic", program)
    assert ".symtab" in run("readelf", "--sections", program), "backtraces need names"
    assert f"\n## {VERSION}\n" in (ROOT / "CHANGELOG.md").read_text()
