"""Decides which stages run, and in which order."""

import math
import time

from .execute import Execution
from .record import ANCESTORS_MAX, Record, Result, Verdict, is_strict
from .table import MINUTES_MAX, PREVIOUS, Stage


def select(stages: list[Stage], names: list[str]) -> list[Stage]:
    """A name also selects the stages that continue it after a hyphen. Without names: all but the builds."""

    def matches(stage: Stage, name: str) -> bool:
        return stage.name == name or stage.name.startswith(f"{name}-")

    if unknown := [name for name in names if not any(matches(it, name) for it in stages)]:
        raise LookupError(f"no stage {', '.join(unknown)}; there are: {' '.join(it.name for it in stages)}")
    if not names:
        return [it for it in stages if it.provides is None]
    return [it for it in stages if any(matches(it, name) for name in names)]


def by_urgency(stages: list[Stage], record: Record) -> list[Stage]:
    """First by the files of its areas that have changed since it last passed, then by how long ago that was."""

    def rank(stage: Stage) -> tuple[int, ...]:
        if stage.always:
            return (0,)
        if not stage.areas:
            return (2,)
        age, commit = record.last_pass(stage.name) or (ANCESTORS_MAX, PREVIOUS)
        return (1, -sum(path.startswith(stage.areas) for path in record.changed_since(commit)), -age)

    return sorted(stages, key=rank)


class Run:
    def __init__(self, stages: list[Stage], record: Record, seconds: float = math.inf) -> None:
        self.stages = {it.name: it for it in stages}
        self.record, self.deadline = record, time.monotonic() + seconds
        self.stage_seconds: float = MINUTES_MAX * 60
        self.results: dict[str, Result] = {}
        # Those whose result is an earlier run's.
        self.recorded: set[str] = set()

    def ensure(self, stage: Stage, *, again: bool = False, always: bool = False) -> Result:
        """Runs the stage and what it needs, unless the record has it as passed."""
        if stage.name in self.results:
            return self.results[stage.name]
        always |= stage.always
        earlier = self.record.read(stage.name)
        if (
            earlier
            and earlier.verdict is Verdict.PASSED
            and (earlier.is_strict or not is_strict())
            and not (again or always or stage.provides is not None)
        ):
            self.recorded.add(stage.name)
            result = earlier
        else:
            result = self._run(stage, always)
            # A verdict says more than its absence.
            if result.verdict is not Verdict.NOT_REACHED:
                self.record.write(stage.name, result)
        self.results[stage.name] = result
        return result

    def _run(self, stage: Stage, always: bool) -> Result:
        needed = [self.stages[name] for name in stage.after]
        for it in needed:
            verdict = self.ensure(it, always=always).verdict
            if verdict is not Verdict.PASSED:
                own = verdict if verdict is Verdict.NOT_REACHED else Verdict.NOT_RUN
                return Result(own, remark=f"needs {it.name}")
        now = time.monotonic()
        deadline, overtime = now + self.stage_seconds, Result(Verdict.FAILED, remark="took too long")
        if stage.pause_after_minutes:
            deadline, overtime = now + stage.pause_after_minutes * 60, Result(Verdict.PASSED, remark="paused")
        if not always and self.deadline < deadline:
            if self.deadline <= now:
                return Result(Verdict.NOT_REACHED)
            deadline, overtime = self.deadline, Result(Verdict.NOT_REACHED, remark="stopped at the deadline")
        print(f"== {stage.name}", flush=True)
        # Its log is replaced now, and this run may be interrupted after a failure.
        self.record.forget_pass(stage.name)
        prelude = [it.provides for it in needed if it.provides]
        result = Execution(stage, self.record, prelude, deadline).run(overtime)
        print(f"== {stage.name}: {result.verdict} after {result.seconds} s", flush=True)
        return result
