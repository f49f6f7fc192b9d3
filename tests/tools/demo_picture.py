"""Draws a run of `kijabi demo`: `KIJABI_BINARY=PROGRAM scripts/cluster-tests.sh tool demo_picture`.

The picture shows rates, so it needs an optimised program and an idle machine.
"""

import html
import os
import re
import subprocess
import sys
import textwrap

from harness.lab import ROOT
from tools.ratios import DEBUG_BUILD

PICTURE = ROOT / "docs/running.svg"
COLUMNS, WIDTH, LINE_HEIGHT = 118, 900, 16
# By how a line begins.
STYLES = {
    r"\$ ": ' fill="#7fd1ff"',
    "ok: ": ' fill="#7ee787"',
    r"\d\. |All checks": ' fill="#ffd479" font-weight="bold"',
}


def render(output: str) -> str:
    rows = []
    for line in ["$ kijabi demo", *output.strip().splitlines()]:
        style = next((style for start, style in STYLES.items() if re.match(start, line)), "")
        rows += [(style, part) for part in textwrap.wrap(line, COLUMNS, subsequent_indent="    ") or [""]]
    height = 46 + LINE_HEIGHT * len(rows)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}"'
        f' viewBox="0 0 {WIDTH} {height}" role="img" aria-label="kijabi demo, as it runs in a terminal">',
        f'<rect width="{WIDTH}" height="{height}" rx="8" fill="#10151c"/>',
        '<circle cx="18" cy="16" r="5" fill="#ff5f57"/><circle cx="36" cy="16" r="5" fill="#febc2e"/>'
        '<circle cx="54" cy="16" r="5" fill="#28c840"/>',
        '<g font-family="ui-monospace,SFMono-Regular,Menlo,DejaVu Sans Mono,monospace" font-size="12"'
        ' fill="#d5dde6">',
    ]
    for row, (style, text) in enumerate(rows):
        if text:
            place = f'x="18" y="{46 + LINE_HEIGHT * row}"'
            lines.append(f'<text {place}{style} xml:space="preserve">{html.escape(text, False)}</text>')
    return "\n".join([*lines, "</g>", "</svg>\n"])


def main() -> None:
    program, output = os.environ["KIJABI_BINARY"], ""
    with subprocess.Popen([program, "demo"], stdout=subprocess.PIPE, text=True) as demo:
        assert demo.stdout
        for line in demo.stdout:
            print(line, end="")
            output += line
            if DEBUG_BUILD in line:
                demo.terminate()
    if DEBUG_BUILD in output:
        sys.exit(f"{program} is a debug build; KIJABI_BINARY must name an optimised one")
    if demo.returncode:
        sys.exit("the demo failed, so the picture stays as it is")
    PICTURE.write_text(render(output))


if __name__ == "__main__":
    main()
