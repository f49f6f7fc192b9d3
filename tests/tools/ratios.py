"""Ratios to a peer, which the tools print only for an optimised program."""

import functools
import shutil
from pathlib import Path
from statistics import median

# `kijabi demo` says this, and an optimised program does not contain it.
DEBUG_BUILD = "This is a debug build"


@functools.cache
def is_debug_build(program: str) -> bool:
    return DEBUG_BUILD.encode() in Path(program).read_bytes()


def ratio_of(rounds: list[tuple[float, float]]) -> str:
    """The median and the range of Kijabi's value over the peer's."""
    if is_debug_build(shutil.which("kijabi") or "kijabi"):
        return "    none for a debug build"
    ratios = [ours / theirs for ours, theirs in rounds]
    return f"{median(ratios):8.3f} ({min(ratios):.3f} to {max(ratios):.3f})"
