"""Writes docs/reference/metrics.md from the Rust source: `scripts/cluster-tests.sh tool metric_reference`."""

import re
from collections.abc import Iterator

from harness.lab import ROOT

PAGE = ROOT / "docs/reference/metrics.md"
SOURCES = ["agent", "common", "controlplane", "kijabi", "store"]
HEAD = """# Metrics

These are Kijabi's own series. [Monitoring](../guides/monitoring.md) has the ports and the alerts.
`scripts/cluster-tests.sh tool metric_reference` writes this page from the source.
"""
# Each heading, and the directories or files that define its series.
GROUPS = {
    "A store member": ("store/server/",),
    "A standby": ("store/standby/",),
    "An archiver": ("store/archive/",),
    "A machine": ("kijabi/", "controlplane/lifecycle/"),
    "Components": ("common/", "controlplane/client/"),
    "The API server": ("controlplane/apiserver/",),
    "The ingress": ("controlplane/ingress/",),
}
NAME = re.compile(r'"(kijabi_[a-z0-9_]*[a-z0-9])"(?:,\s*(?:"(?P<text>[^"]*\.)"|(?P<variable>\w+))|;)?')
# These name crates in filters of the log, or read a series.
OTHER_USES = re.compile(
    r'== "kijabi_\w+"|"kijabi_(agent|apiserver|controllers|disk|machine|scheduler|server)"'
)


def help_of(found: re.Match[str]) -> str:
    """The help follows the name, or is in a variable above it, or is in the statement after `let name`."""
    above, below = found.string[: found.start()], found.string[found.end() :]
    if found["text"]:
        texts = [found["text"]]
    elif found["variable"]:
        texts = re.findall(rf'let {found["variable"]} =\s*"([^"]+)";', above)[-1:]
    else:
        texts = re.findall(r'\A[^;]*(?:\(name,|let help =)\s*"([^"]+)"', below)
    assert texts, f"found no help for {found[1]}; if it is no metric, add it to OTHER_USES"
    return str(texts[0])


def series() -> Iterator[tuple[str, str, str]]:
    """The file, the name and the help of each."""
    for path in sorted(it for top in SOURCES for it in (ROOT / top).rglob("*.rs")):
        file = path.relative_to(ROOT)
        if not {"tests", "tests.rs", "e2e.rs"} & set(file.parts):
            for found in NAME.finditer(OTHER_USES.sub("", path.read_text())):
                yield str(file), found[1], help_of(found)


def render() -> str:
    groups: dict[str, str] = dict.fromkeys(GROUPS, "")
    for file, name, text in sorted(series(), key=lambda it: it[1]):
        headings = [it for it in GROUPS if file.startswith(GROUPS[it])]
        assert headings, f"GROUPS has no place for {name} of {file}"
        groups[headings[0]] += f"- `{name}`: {text}\n"
    return HEAD + "".join(f"\n## {heading}\n\n{lines}" for heading, lines in groups.items())


if __name__ == "__main__":
    PAGE.write_text(render())
