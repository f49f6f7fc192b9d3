"""The README and the tour, each pasted from top to bottom into a newcomer's shell."""

import json
import re
import shutil
from pathlib import Path

import pytest

from harness.commands import has
from harness.lab import ROOT
from harness.pages import blocks
from harness.visitor import beside_an_etcd, visit
from tools import demo_picture, figures, ratios

TOUR = blocks(ROOT / "docs/tour.md")


@pytest.mark.timeout(1200)
@pytest.mark.serial
def test_the_readme_needs_only_make_up():
    # That command runs these tests.
    pasted = [re.sub("^make test .*", "", it, flags=re.M) for it in blocks(ROOT / "README.md")]
    pasted = [it.replace("BENCH=store", "BENCH='store --members=1 --rounds=1'") for it in pasted]
    # The whole program stands in for the optimised store.
    brought = {".cache/kijabi/target/release/kijabi-store": shutil.which("kijabi")}
    last = "pgrep 'kijabi|etcd' || echo none is left; wc -l <~/builds; tail -n 1 ~/builds"
    said = visit([*beside_an_etcd(pasted), last], brought=brought, timeout=1100)
    assert re.search(r"^ +1,000 watchers: events a second +[1-9]", said, re.M), said
    assert re.search(r"^events delivered +[1-9]\d*, \d+/s", said, re.M), said
    has(said, "All checks passed", "== ready", "export PATH=")
    has(
        said,
        "== ready",
        "greeting\nhello\n",
        "PUT\ngreeting\nhello\nPUT\ngreeting\ngoodbye\n",
        "color\ngreen\n",
    )
    assert said.endswith("none is left\n2\nbuild --release --locked -p kijabi-store\n"), said


@pytest.mark.serial
def test_the_tour_without_root():
    said = visit([it for it in TOUR if "lab.sh" not in it], timeout=380)
    has(said, "All checks passed", "successfully rolled out", "Insufficient cpu", "deployment/web restored")


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_the_whole_tour_as_root():
    assert not Path("/var/lib/kijabi-lab/lab").exists(), "the tour's lab would share this one's cgroups"
    private = "for it in /var/lib/kijabi-lab /etc/netns; do mkdir -p $it; mount -t tmpfs none $it; done"
    said = visit([private, *TOUR, "test -e ~/builds || echo nothing was built"], user="root", timeout=1100)
    assert len(re.findall(r"^\S+-k8s +Ready", said, re.M)) >= 5, said
    has(said, "m2-k8s", "configmap/survivor created")
    assert said.endswith("the lab is gone\nnothing was built\n")


def test_the_figures_are_those_of_the_recorded_run():
    run = figures.Run()
    assert figures.CHART.read_text() == run.chart(), figures.__doc__
    for page in figures.PAGES:
        assert figures.BLOCK.search(page.read_text()) and page.read_text() == run.page(page), figures.__doc__


def test_the_figures_refuse_a_run_of_a_debug_build(tmp_path, monkeypatch):
    run = tmp_path / "run.json"
    run.write_text(json.dumps({"figures": [{"hides_ratio": True}]}))
    monkeypatch.setattr(figures, "RESULTS", tmp_path / "figures.json")
    monkeypatch.setattr("sys.argv", ["figures", str(run)])
    with pytest.raises(SystemExit, match="optimised"):
        figures.main()
    assert not figures.RESULTS.exists()


@pytest.mark.parametrize("content, ratio", [(ratios.DEBUG_BUILD, "none"), ("", "0.250")])
def test_the_tools_print_no_ratio_for_a_debug_build(tmp_path, monkeypatch, content, ratio):
    (tmp_path / "kijabi").write_text(content)
    (tmp_path / "kijabi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert ratios.ratio_of([(1, 4)]).split()[0] == ratio


def test_the_picture_has_no_rate_of_a_debug_build():
    picture = demo_picture.PICTURE.read_text()
    assert "All checks passed" in picture
    assert demo_picture.DEBUG_BUILD not in picture or not re.search(r"\d/s\b|a second", picture)


@pytest.mark.parametrize(
    "script, error",
    [("echo This is a debug build", "optimised"), ("exit 1", "failed"), ("echo 'ok: <1'", "")],
)
def test_only_a_passed_demo_of_an_optimised_build_is_drawn(tmp_path, monkeypatch, script, error):
    program, picture = tmp_path / "kijabi", tmp_path / "picture.svg"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    monkeypatch.setenv("KIJABI_BINARY", str(program))
    monkeypatch.setattr(demo_picture, "PICTURE", picture)
    if error:
        with pytest.raises(SystemExit, match=error):
            demo_picture.main()
        assert not picture.exists()
    else:
        demo_picture.main()
        assert ">ok: &lt;1</text>" in picture.read_text()
