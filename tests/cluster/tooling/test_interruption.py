"""Ctrl-C ends scripts/cluster-tests.sh, and no lab stays."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from harness import eventually, lab
from harness.own_lab import Lab, own_lab

SUITE = """
import pathlib, signal, pytest
from harness.own_lab import private_lab

def test_with_a_lab_of_its_own():
    with private_lab("own", 1, workers=0):
        # As if it could not remove the lab before pytest kills the worker.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        pathlib.Path(__file__).with_name("first").touch()
        signal.pause()

@pytest.mark.serial
def test_of_the_second_pass():
    pathlib.Path(__file__).with_name("second").touch()
"""


@pytest.mark.long
def test_an_interrupted_run_ends_and_removes_its_labs(tmp_path):
    (suite := tmp_path / "test_suite.py").write_text(SUITE)
    name = f"{os.environ['KIJABI_LAB']}stop"
    script = ["env", "--default-signal=INT", f"{lab.ROOT}/scripts/cluster-tests.sh"]
    variables = {"KIJABI_LAB": name, "KIJABI_JOBS": "1", "KIJABI_RESULTS": str(tmp_path / "results")}
    with subprocess.Popen(
        [*script, "-p", "harness.selection", suite], env=os.environ | variables, process_group=0
    ) as run:
        try:
            eventually(lambda: (tmp_path / "first").exists() or run.poll() is not None, timeout=300)
            assert Path(f"/run/netns/{name}own-m-k8s").exists()
        finally:
            os.killpg(run.pid, signal.SIGINT)
    assert run.returncode == 130
    assert not (tmp_path / "second").exists()
    assert not list(Path("/run/netns").glob(f"{name}*"))
    assert not list(Path(os.environ["KIJABI_LAB_DATA"]).glob(f"{name}*"))


@pytest.mark.long
def test_a_lab_whose_removal_is_interrupted_can_still_be_removed(monkeypatch):
    control, left = Lab.control, []

    def interrupted(own, *arguments):
        if arguments == ("destroy",):
            left.append(own)
            raise KeyboardInterrupt
        return control(own, *arguments)

    monkeypatch.setattr(Lab, "control", interrupted)
    with pytest.raises(KeyboardInterrupt), own_lab(workers=0):
        pass
    [own] = left
    monkeypatch.setenv("KIJABI_LAB_DATA", str(own.folder.parent))
    control(own, "destroy")
    own.folder.parent.rmdir()
    assert not list(Path("/run/netns").glob(f"{own.name}-*"))
