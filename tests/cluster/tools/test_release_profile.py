"""Release builds, and no others, find their functions in the committed profile."""

import shutil
import subprocess

import pytest

from tools.release_profile import DIRECTORY, profile_path

pytestmark = pytest.mark.skipif(not shutil.which("cargo"), reason="needs the compiler")


def counted_functions(target, *arguments):
    """Of a small library that parses each request."""
    build = ["cargo", "rustc", "-q", "--locked", "--offline", "-p", "httparse", f"--target-dir={target}"]
    subprocess.check_call([*build, *arguments, "--", "--emit=llvm-ir"], cwd=DIRECTORY)
    [code] = target.rglob("httparse-*.ll")
    return code.read_text().count('"function_entry_count"')


@pytest.mark.parametrize("arguments", [[], ["--config=profile.release.strip='none'"]])
def test_a_release_build_uses_the_profile_whatever_cargo_hashes(tmp_path, arguments):
    if not profile_path().exists():
        pytest.skip("the profile is another compiler's")
    assert counted_functions(tmp_path, "--release", *arguments) > 0


def test_a_test_build_does_not(tmp_path):
    assert counted_functions(tmp_path) == 0
