"""Prints the differences of a run in groups, with one example of each."""

import re
from collections import Counter, defaultdict

from .compare import CLASSES, Difference

SUBJECT = re.compile(r'[\w.]+ "(\\.|[^"])*" is invalid: ')


def shape(text: str) -> str:
    """An answer without its values, and without the way to a pod's spec."""
    text = re.sub(r'"(\\.|[^"])*"|null|-?\d+', "_", SUBJECT.sub("", text))
    return re.sub(r"spec\.(jobTemplate\.spec\.)?template\.|template\.|initC|c(?=ontainers)", "", text)[:90]


def differences(found: list[tuple[str, Difference]], kinds: list[str], width: int = 300) -> None:
    for kind in kinds:
        groups = defaultdict(list)
        for name, difference in found:
            if difference.kind == kind:
                groups[shape(difference.real), shape(difference.ours)].append((name, difference))
        print(f"== {kind}: {CLASSES[kind]}")
        for (name, example), *others in groups.values():
            print(name[:150] + (f" (and {len(others)} more)" if others else ""))
            for side, text in (("real", example.real), ("ours", example.ours)):
                print(f"    {side}: {re.sub('a{20,}', 'a…a', SUBJECT.sub('', text))[:width]}")


def total(counts: dict[str, Counter[str]], explained: Counter[str]) -> None:
    print("== EXPLAINED: see known.py")
    for why, count in sorted(explained.items()):
        print(f"{count:6} {why}")
    all_suites = sum(counts.values(), Counter())
    judged = sum(all_suites[kind] for kind in ("SAME", "EXPLAINED", *CLASSES))
    agreed = all_suites["SAME"] + all_suites["WORDING"]
    either = agreed + all_suites["EXPLAINED"]
    print(f"{agreed} of {judged} cases agree ({agreed / max(judged, 1):.2%})")
    print(f"{either} agree or differ for a known reason ({either / max(judged, 1):.2%})")
