"""Steps of a move between etcd and Kijabi, as docs/guides/from-etcd.md prints them."""

from pathlib import Path

from .lab import run
from .members import KIJABI, Member, attempt
from .pages import example, inline

PAGE = "from-etcd.md"


def checksums(directory: Path) -> str:
    return run("sh", "-c", f"cd {directory} && find . -type f ! -name '*.tmp' | sort | xargs cksum")


def refusal(member: Member, *flags: str) -> str:
    """The line that a start ends with, which has changed nothing."""
    before = checksums(member.directory / "member")
    code, said = attempt(*KIJABI, *member.flags(), *flags)
    assert code == 1 and checksums(member.directory / "member") == before, said
    return said.splitlines()[-1]


def dry_run(member: Member) -> tuple[int, str]:
    return attempt(*inline(PAGE, "--dry-run").split()[:-1], *member.flags())


def go_back(*members: Member) -> None:
    for member in members:
        log = "".join(it.removeprefix("--wal-dir=") for it in member.extra if it.startswith("--wal-dir="))
        script = example(PAGE, "sh", "member.kijabi").replace("DIR", str(member.directory))
        run("env", f"WAL={log}", "sh", "-ec", script)


def leads(member: Member) -> bool:
    status = member.call("maintenance/status")
    return status["leader"] == status["header"]["member_id"]
