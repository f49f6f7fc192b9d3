"""What each commit has passed: a directory for each commit, with a result and a log for each stage."""

import dataclasses
import enum
import hashlib
import json
import os
import subprocess
import time
from pathlib import Path

# With one of these, a result says nothing about the commit alone.
PROGRAMS = ("KIJABI_BINARY", "KIJABI_OLDER_BINARY", "KIJABI_OLDER_OPTIMISED")
ANCESTORS_MAX = 1000


def is_strict() -> bool:
    return os.environ.get("KIJABI_TEST_ALL") == "1"


class Verdict(enum.StrEnum):
    PASSED = "passed"
    FAILED = "FAILED"
    NOT_RUN = "could not run"
    NOT_REACHED = "not reached"


@dataclasses.dataclass
class Result:
    verdict: Verdict
    seconds: int = 0
    passed: int = 0
    failed: int = 0
    left_out: int = 0
    remark: str = ""
    # Whether a test that lacks something failed, instead of being left out.
    is_strict: bool = dataclasses.field(default_factory=is_strict)


class Record:
    def __init__(self, home: Path, checkout: Path) -> None:
        self.home, self.checkout = home, checkout
        self.name = self._name()
        self.directory = home / self.name
        self.directory.mkdir(parents=True, exist_ok=True)
        self._ancestors = self._git("rev-list", f"--max-count={ANCESTORS_MAX}", "HEAD").decode().split()

    def _git(self, *arguments: str) -> bytes:
        """Nothing if it fails, as it does outside a repository."""
        try:
            done = subprocess.run(["git", *arguments], cwd=self.checkout, capture_output=True)
        except FileNotFoundError:
            return b""
        return b"" if done.returncode else done.stdout

    def _name(self) -> str:
        """The commit, and a hash of whatever else is tested: uncommitted changes and given programs."""
        # An unpacked archive may lie inside another project's repository.
        if not self._git("ls-files", "Makefile"):
            return f"no-commit-{time.time_ns()}"
        commit = self._git("rev-parse", "HEAD").decode().strip()
        changes = self._git("diff", "--binary", "--no-ext-diff", "HEAD")
        untracked = self._git("ls-files", "-z", "--others", "--exclude-standard").split(b"\0")
        files = [self.checkout / os.fsdecode(it) for it in untracked if it]
        files += [Path(it) for it in map(os.environ.get, PROGRAMS) if it]
        if packages := os.environ.get("KIJABI_DIST"):
            files.append(Path(packages, "SHA256SUMS"))
        for path in files:
            changes += bytes(path)
            if path.is_file():
                with path.open("rb") as file:
                    changes += hashlib.file_digest(file, "sha256").digest()
        return f"{commit}-{hashlib.sha256(changes).hexdigest()[:12]}" if changes else commit

    def read(self, stage: str, commit: str = "") -> Result | None:
        try:
            fields = json.loads((self.home / (commit or self.name) / f"{stage}.json").read_text())
            return Result(**{"is_strict": False} | fields | {"verdict": Verdict(fields["verdict"])})
        except OSError, ValueError, TypeError, KeyError:
            return None

    def write(self, stage: str, result: Result) -> None:
        part = self.directory / f"{stage}.part"
        part.write_text(json.dumps(dataclasses.asdict(result)))
        part.rename(part.with_suffix(".json"))

    def forget_pass(self, stage: str) -> None:
        if self.has_passed(stage):
            (self.directory / f"{stage}.json").unlink()

    def has_passed(self, stage: str, commit: str = "") -> bool:
        result = self.read(stage, commit)
        return result is not None and result.verdict is Verdict.PASSED

    def last_pass(self, stage: str) -> tuple[int, str] | None:
        """The nearest ancestor at which the stage passed, and how many commits ago."""
        return next((it for it in enumerate(self._ancestors) if self.has_passed(stage, it[1])), None)

    def changed_since(self, commit: str) -> list[str]:
        return os.fsdecode(self._git("diff", "--name-only", "-z", commit, "--")).split("\0")[:-1]
