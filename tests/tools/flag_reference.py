"""Writes docs/reference/flags.md from the program's help: `scripts/cluster-tests.sh tool flag_reference`."""

import os
import re
import subprocess
from typing import Any

from harness.lab import ROOT
from harness.released import command_line

PAGE = ROOT / "docs/reference/flags.md"
HEAD = """# Commands and flags

This is the program's help; `scripts/cluster-tests.sh tool flag_reference` writes this page from it.
A flag that several commands share is described once.
"""
FLAG = re.compile(r"^ {2,6}(?:-\w, )?(--[\w-]+).*\n(?:(?! {6}--) {4}.*\n)*", re.M)


def help_of(command: str) -> str:
    # Help shows the values of variables that are set, and follows the width of a terminal.
    options: dict[str, Any] = {"env": {"PATH": os.environ["PATH"]}, "input": "", "capture_output": True}
    shown = subprocess.run([*command.split(), "--help"], text=True, **options)
    return "".join(line.rstrip() + "\n" for line in shown.stdout.splitlines() if line.strip())


def section(command: str, described: dict[str, str]) -> str:
    shared: dict[str, list[str]] = {}

    def once(flag: re.Match[str]) -> str:
        if flag[1] in ("--help", "--version", "--log"):
            return flag[0] if command == "kijabi" else ""
        first = described.setdefault(" ".join(flag[0].split()), command)
        if first == command:
            return flag[0]
        shared.setdefault(first, []).append(f"`{flag[1]}`")
        return ""

    text = re.sub(r"^\S.*:\n(?! )", "", FLAG.sub(once, help_of(command)), flags=re.M)
    links = (f"- As for [{it}](#{it.replace(' ', '-')}): {', '.join(shared[it])}\n" for it in shared)
    return f"\n## {command}\n```text\n{text}```\n" + "".join(links)


def commands() -> list[str]:
    """Those whose flags are looked up most come first."""
    first = ["kijabi", "kijabi init", "kijabi join"]
    return first + sorted(line for line in command_line() if " -" not in line and line not in first)


def render() -> str:
    described: dict[str, str] = {}
    return HEAD + "".join(section(command, described) for command in commands())


if __name__ == "__main__":
    PAGE.write_text(render())
