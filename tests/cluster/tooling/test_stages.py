"""The runner of stages, on a repository and a table of the test's own; and the real table's shape."""

import subprocess
from pathlib import Path

import pytest

from harness import eventually
from harness.lab import ROOT
from tools.stages.__main__ import report
from tools.stages.record import Record, Verdict
from tools.stages.run import Run, by_urgency, select
from tools.stages.table import GROUPS, LONG_PARTS, MINUTES_MAX, PARTS, Seeds, Stage


class Checkout:
    def __init__(self, directory):
        self.home, self.path, self.trace = directory / "record", directory / "tree", directory / "trace"
        self.path.mkdir()
        self.git("init")
        self.commit("Makefile")

    def git(self, *arguments):
        settings = ["-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", *settings, *arguments], cwd=self.path, check=True, capture_output=True)

    def commit(self, *names):
        for name in names:
            with (self.path / name).open("a") as file:
                file.write("more\n")
        self.git("add", ".")
        self.git("commit", "-m", "change")

    def record(self):
        return Record(self.home, self.path)

    def run(self, *stages, stage_seconds=300, **options):
        """The names of the stages that ran, and the run."""
        self.trace.write_text("")
        note = f"echo $KIJABI_STAGE >>{self.trace}; "
        stages = [Stage(**vars(it) | {"command": note + it.command}) for it in stages]
        run = Run(stages, self.record(), **options)
        run.stage_seconds = stage_seconds
        for stage in select(stages, []):
            run.ensure(stage)
        return self.trace.read_text().split(), run


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    for name in ("BINARY", "OLDER_BINARY", "OLDER_OPTIMISED", "DIST", "PROVE_SEED", "TEST_ALL"):
        monkeypatch.delenv(f"KIJABI_{name}", raising=False)
    return Checkout(tmp_path)


def verdicts(run):
    return {name: it.verdict for name, it in run.results.items()}


def test_a_failure_ends_nothing_and_a_rerun_does_what_is_missing(checkout):
    stages = [
        Stage("bad", "test -e ../mended; true"),
        Stage("good", "true"),
        Stage("lint", "true", always=True),
    ]
    ran, run = checkout.run(*stages)
    assert ran == ["bad", "good", "lint"] and not report(run, complete=False)
    (checkout.path.parent / "mended").touch()
    ran, run = checkout.run(*stages)
    assert ran == ["bad", "lint"] and report(run, complete=True)


def test_a_pass_ends_when_its_stage_starts_again(checkout):
    checkout.run(Stage("a", "true"))
    record = checkout.record()
    assert record.has_passed("a")
    checkout.run(Stage("a", f"test ! -e {record.directory}/a.json", always=True))
    assert record.has_passed("a")


def test_a_pass_that_could_leave_tests_out_does_not_serve_the_gate(checkout, monkeypatch):
    stage = Stage("a", "true")
    assert checkout.run(stage)[0]
    monkeypatch.setenv("KIJABI_TEST_ALL", "1")
    assert checkout.run(stage)[0] and not checkout.run(stage)[0]
    monkeypatch.delenv("KIJABI_TEST_ALL")
    assert not checkout.run(stage)[0]


def test_a_result_holds_only_for_what_was_tested(checkout, tmp_path, monkeypatch):
    def runs():
        return bool(checkout.run(Stage("a", "true"))[0])

    changes = [
        lambda: checkout.commit("source"),
        lambda: (checkout.path / "source").write_text("edited"),
        lambda: (checkout.path / "untracked").write_text("new"),
        lambda: monkeypatch.setenv("KIJABI_BINARY", str(tmp_path / "program")),
        lambda: (tmp_path / "program").write_text("another build"),
    ]
    assert runs()
    for change in changes:
        assert not runs()
        change()
        assert runs()


def test_a_build_runs_once_for_the_stages_that_need_it(checkout):
    stages = [Stage("build", "true", provides="PROGRAM=built")]
    stages += [Stage(name, "test $PROGRAM = built", ("build",)) for name in "ab"]
    assert checkout.run(*stages)[0] == ["build", "a", "b"]
    assert checkout.run(*stages)[0] == []
    # Another commit's build may have replaced its files.
    assert checkout.run(*stages, Stage("c", "true", ("build",)))[0] == ["build", "c"]


def test_what_could_not_run_has_not_passed(checkout):
    stages = [
        Stage("root", "echo not root; exit 77"),
        Stage("after-root", "true", ("root",)),
        Stage("skips", 'echo 0 0 3 >>"$KIJABI_COUNTS"'),
    ]
    for _ in range(2):
        ran, run = checkout.run(*stages)
        assert ran == ["root", "skips"] and set(verdicts(run).values()) == {Verdict.NOT_RUN}
    assert run.results["root"].remark == "not root"
    assert report(run, complete=False) and not report(run, complete=True)


def test_a_failed_test_fails_its_stage_whatever_the_exit_code(checkout):
    _, run = checkout.run(Stage("a", 'echo 5 1 0 >>"$KIJABI_COUNTS"'))
    assert verdicts(run) == {"a": Verdict.FAILED}


def test_after_the_deadline_only_lint_and_test_run_and_the_rest_is_named(checkout, capfd):
    stages = [
        Stage("build", "true", provides=""),
        Stage("test", "true", ("build",), always=True),
        Stage("more", "true", ("build",)),
    ]
    ran, run = checkout.run(*stages, seconds=-1)
    assert ran == ["build", "test"] and report(run, complete=False)
    assert "== not reached: more\n" in capfd.readouterr().out
    assert checkout.run(*stages)[0] == ["build", "test", "more"]


def test_a_stage_that_is_stopped_cleans_up_and_has_not_passed(checkout):
    hangs = Stage("hangs", "trap 'touch ../clean' EXIT; sleep 300 & echo $! >../pid; sleep 300")
    assert verdicts(checkout.run(hangs, seconds=5)[1]) == {"hangs": Verdict.NOT_REACHED}
    assert (checkout.path.parent / "clean").exists()
    eventually(lambda: not Path(f"/proc/{int((checkout.path.parent / 'pid').read_text())}/exe").exists())
    ran, run = checkout.run(hangs, Stage("next", "true"), stage_seconds=5)
    assert verdicts(run) == {"hangs": Verdict.FAILED, "next": Verdict.PASSED}


def test_a_failure_before_the_deadline_counts(checkout):
    _, run = checkout.run(Stage("a", 'echo 0 1 0 >>"$KIJABI_COUNTS"; sleep 300'), seconds=5)
    assert verdicts(run) == {"a": Verdict.FAILED}


def test_seeds_end_by_time_or_number_and_go_on_after_a_failure(checkout, monkeypatch):
    monkeypatch.setenv("MOST", "5")
    by_time = Stage("time", "true", seeds=Seeds(2, 0))
    _, run = checkout.run(by_time, Stage("number", "test $FIRST != 1002", seeds=Seeds(2, 4, "MOST")))
    assert verdicts(run) == {"time": Verdict.PASSED, "number": Verdict.FAILED}
    remarks = [it.remark for it in run.results.values()]
    assert remarks == ["seeds 1000..1002", "seeds 1000..1005; failed in 1002..1004"]


def test_changed_areas_come_first_and_then_those_that_waited_longest(checkout):
    recent, old, changed = (Stage(name, "true", areas=(name,)) for name in ("recent", "old", "changed"))
    checkout.run(old)
    checkout.commit("other")
    checkout.run(recent, changed)
    checkout.commit("changed.rs")
    stages = [Stage("sum", "true"), recent, old, changed, Stage("lint", "true", always=True)]
    assert [it.name for it in by_urgency(stages, checkout.record())] == "lint changed old recent sum".split()


def test_released_names_select_stages():
    for name in "packages demo cluster upgrade speed container arm64".split():
        assert select(GROUPS["release"], [name])
    with pytest.raises(LookupError, match="no stage dem;"):
        select(GROUPS["release"], ["dem"])


def test_the_table_is_consistent():
    known = {}
    for stages in GROUPS.values():
        earlier = set()
        for stage in stages:
            assert stage.name not in earlier and earlier.issuperset(stage.after), stage
            assert known.setdefault(stage.name, stage) == stage, "the record knows a stage by its name"
            assert not stage.seeds or stage.seeds.minutes < MINUTES_MAX
            earlier.add(stage.name)
    for stage in known.values():
        subprocess.run(["bash", "-n", "-c", f"{stage.command}\n{stage.provides or ''}"], check=True)


@pytest.mark.parametrize(
    "parts", [[it[0] for it in PARTS.values()], LONG_PARTS.values()], ids=["gate", "long"]
)
def test_each_cluster_test_is_in_one_part(parts):
    tests = ROOT / "tests/cluster"
    paths = [path for part in parts for word in part.split() for path in tests.glob(word)]
    found = [it for path in paths for it in ([path] if path.is_file() else path.rglob("test_*.py"))]
    own_labs = ("hosts", "release", "vm")
    assert sorted(found) == sorted(
        it for it in tests.rglob("test_*.py") if it.relative_to(tests).parts[0] not in own_labs
    )
