"""The examples under docs/guides/, for tests that run them as they are printed."""

import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).parents[3]
GUIDES = ROOT / "docs/guides"


def blocks(page: Path | str, language: str = "sh") -> list[str]:
    """The page's code blocks in this language, from top to bottom."""
    found = re.findall(f"^ *```{language}\n(.*?)^ *```", (GUIDES / page).read_text(), re.S | re.M)
    return [textwrap.dedent(block) for block in found]


def example(page, language, containing=""):
    """The page's first code block in this language that has the text."""
    found = [block for block in blocks(page, language) if containing in block]
    assert found, f"{page} has no {language} block with {containing!r}"
    return found[0]


def inline(page, containing):
    """The page's first code span, outside of blocks, that has the text."""
    prose = re.sub("^ *```.*?^ *```", "", (GUIDES / page).read_text(), flags=re.S | re.M)
    found = [span for span in re.findall("`([^`]+)`", prose) if containing in span]
    assert found, f"{page} has no code span with {containing!r}"
    return found[0]
