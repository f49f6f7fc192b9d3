"""Writes docs/flags.md from the program's help: `scripts/cluster-tests.sh tool flag_reference`."""

import os
import subprocess

from harness.lab import ROOT
from harness.released import command_line

PAGE = ROOT / "docs" / "flags.md"
HEAD = """# Commands and flags

This is the program's help; `scripts/cluster-tests.sh tool flag_reference` writes this page from it.
"""


def section(command: str) -> str:
    # Help shows the values of variables that are set.
    environment = {"PATH": os.environ["PATH"]}
    shown = subprocess.run([*command.split(), "--help"], capture_output=True, text=True, env=environment)
    lines = [line.rstrip() for line in shown.stdout.splitlines() if line.strip()]
    return f"\n## {command}\n```text\n" + "\n".join(lines) + "\n```\n"


def render() -> str:
    commands = sorted(line for line in command_line() if " -" not in line)
    return HEAD + "".join(map(section, commands))


if __name__ == "__main__":
    PAGE.write_text(render())
