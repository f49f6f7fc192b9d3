"""Runs one stage within its time, and judges it."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import BinaryIO

from .record import Record, Result, Verdict
from .table import Stage

# The exit code of a command whose machine or inputs do not allow it to run, as in Automake.
CANNOT_RUN = 77
# How long an interrupted command may take to remove its labs.
CLEANUP_SECONDS = 90


def _end(process: subprocess.Popen[bytes]) -> None:
    """Interrupts a running command as Ctrl-C would, and kills what stays of its process group."""
    with contextlib.suppress(ProcessLookupError):
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(CLEANUP_SECONDS)
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def _counts(path: Path) -> list[int]:
    """Tests append a line as they finish: how many passed, failed and were left out."""
    lines = [line.split() for line in path.read_text().splitlines()]
    return [sum(int(line[column]) for line in lines) for column in range(3)]


class Execution:
    def __init__(self, stage: Stage, record: Record, prelude: list[str], deadline: float) -> None:
        self.stage, self.record, self.deadline = stage, record, deadline
        self.script = "\n".join([*prelude, stage.command])
        self.log, self.counts, results = (
            record.directory / f"{stage.name}.{ending}" for ending in ("log", "counts", "results")
        )
        for path in (self.log, self.counts, results):
            path.write_text("")
        self.totals = [0, 0, 0]
        self.environment = os.environ | {
            "KIJABI_RECORD": str(record.directory),
            "KIJABI_STAGE": stage.name,
            "KIJABI_COUNTS": str(self.counts),
            "KIJABI_RESULTS": str(results),
        }

    def _once(self, first: int, end: int) -> int | None:
        """The exit code, or None if the time ran out."""
        # A file instead of a pipe, which a server that the command leaves behind would keep open.
        with self.log.open("ab") as writer, self.log.open("rb") as reader:
            reader.seek(0, os.SEEK_END)
            process = subprocess.Popen(
                ["env", "--default-signal=INT", "bash", "-euo", "pipefail", "-c", self.script],
                cwd=self.record.checkout,
                env=self.environment | {"FIRST": str(first), "END": str(end)},
                stdin=subprocess.DEVNULL,
                stdout=writer,
                stderr=writer,
                process_group=0,
            )
            try:
                while (code := process.poll()) is None and time.monotonic() < self.deadline:
                    _show(reader)
                    time.sleep(0.1)
                # Before the interruption, which may make tests fail.
                self.totals = _counts(self.counts)
            finally:
                _end(process)
                _show(reader)
        return code

    def _seeds(self, first: int) -> tuple[int | None, str]:
        """A failed step does not end the search."""
        seeds = self.stage.seeds
        assert seeds
        last = first + int(os.environ.get(seeds.most) or sys.maxsize)
        until, end = time.monotonic() + seeds.minutes * 60, first
        failed: list[str] = []
        while end == first or (end < last and time.monotonic() < until):
            begin, end = end, max(end + 1, min(end + seeds.step, last))
            code = self._once(begin, end)
            if code in (None, CANNOT_RUN) and not failed:
                return code, f"seeds {first}..{end}"
            if code != 0:
                failed.append(f"{begin}..{end}")
            if code is None:
                break
        return int(bool(failed)), f"seeds {first}..{end}" + f"; failed in {', '.join(failed)}" * bool(failed)

    def run(self, overtime: Result) -> Result:
        """`overtime` has the verdict and the remark for a stage that had to be stopped."""
        began, first = time.monotonic(), int(os.environ.get("KIJABI_PROVE_SEED") or 1000)
        code, remark = self._seeds(first) if self.stage.seeds else (self._once(first, first + 1), "")
        passed, failed, left_out = self.totals
        if failed or code not in (0, None, CANNOT_RUN):
            verdict = Verdict.FAILED
        elif code is None:
            verdict, remark = overtime.verdict, overtime.remark
        elif code == CANNOT_RUN:
            verdict, remark = Verdict.NOT_RUN, "".join(self.log.read_text(errors="replace").splitlines()[-1:])
        elif left_out and not passed:
            verdict, remark = Verdict.NOT_RUN, "each of its tests lacks something"
        else:
            verdict = Verdict.PASSED
        return Result(verdict, round(time.monotonic() - began), passed, failed, left_out, remark)


def _show(log: BinaryIO) -> None:
    sys.stdout.buffer.write(log.read())
    sys.stdout.buffer.flush()
