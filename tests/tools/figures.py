"""Writes the figures of the manual and the README from one run of `kijabi bench suite`.

Usage: scripts/cluster-tests.sh tool figures [ABSOLUTE PATH OF A NEW RUN'S JSON]
"""

import json
import re
import sys
import textwrap
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from harness.lab import ROOT

RESULTS, CHART = ROOT / "docs/reference/figures.json", ROOT / "docs/speed.svg"
PAGES = (ROOT / "docs/reference/figures.md", ROOT / "README.md")
BLOCK = re.compile(r"(<!--figures:(\w+)-->\n).*?(<!--end-->)", re.S)
OWN, CLIENTV3, LOADS = "store of 3$", "store of 3, under", "loads on"
# The figures of the section `loads` that the store's table has, too. An earlier run lacks them.
REAL_SHAPES = "sparse watches.*: CPU of the client|guarded transactions.*: CPU"
RATES = {
    "Puts a second, 1,000 clients": "1,000 clients: puts",
    "Puts a second, one client": "1 client: puts",
    "Gets a second, 1,000 clients": "1,000 clients: gets",
    "Gets a second, one client": "1 client: gets",
    "Watch events a second, 1,000 watchers": "1,000 watchers: events",
}
# As in the suite's report, a load is behind if it is worse by more than this.
TOLERANCE = 0.1


def number(value: float) -> str:
    return f"{value:,.{sum(0 < value < it for it in (100, 10, 0.1))}f}"


@dataclass
class Figure:
    fields: dict[str, Any]

    def value(self, side: str) -> str:
        series = self.fields[side]
        mark = r"\*" if series["is_generator_bound"] else ""
        return number(median(series["values"])) + mark if series["values"] else ""

    def ratios(self) -> list[float]:
        rounds = zip(self.fields["ours"]["values"], self.fields["peer"]["values"], strict=False)
        return [ours / theirs for ours, theirs in rounds if theirs]

    def ratio(self) -> str:
        return number(median(self.ratios())) if self.ratios() else ""

    def cells(self) -> list[str]:
        return [self.value("ours"), self.value("peer"), self.ratio()]

    def spread(self) -> str:
        return f"{number(min(self.ratios()))}–{number(max(self.ratios()))}"

    def is_behind(self) -> bool:
        if self.fields.get("metric") not in ("rate", "cpu", "latency") or not self.ratios():
            return False
        ratio = median(self.ratios())
        return ratio < 1 - TOLERANCE if self.fields["higher_is_better"] else ratio > 1 + TOLERANCE


def table(head: list[str], rows: Iterable[list[str]]) -> str:
    lines = [f"| {' | '.join(row)} |\n" for row in [head, *rows]]
    return "".join([lines[0], "|---" * len(head) + "|\n", *lines[1:]])


def paragraph(text: str) -> str:
    return textwrap.fill(text, 120, break_on_hyphens=False) + "\n"


class Run:
    def __init__(self) -> None:
        self.results: dict[str, Any] = json.loads(RESULTS.read_text())

    def find(self, section: str, name: str = "") -> list[Figure]:
        """Both are patterns for the beginning."""
        figures = self.results["figures"]
        return [
            Figure(it) for it in figures if re.match(section, it["section"]) and re.match(name, it["name"])
        ]

    def one(self, section: str, name: str) -> Figure:
        [figure] = self.find(section, name)
        return figure

    def median(self, section: str, metric: str) -> float:
        return median(median(it.ratios()) for it in self.find(section) if it.fields.get("metric") == metric)

    def conditions(self) -> str:
        names = ("Kijabi", "etcd", "kube-apiserver", "nginx", "coredns")
        versions = [
            re.sub(r"(?i)nginx version: | version:", "", self.results["versions"][it]) for it in names
        ]
        command, date, machine = (self.results[it] for it in ("command", "date", "machine"))
        text = f"`{command}` ran on {date[:10]}, on {machine}, and {self.results['conditions']['disk']}."
        problems = [f"It reported: {it}." for it in self.results["problems"]]
        return paragraph(" ".join([text, f"The programs were {', '.join(versions)}.", *problems]))

    def store(self) -> str:
        def row(figure: Figure) -> list[str]:
            name = figure.fields["name"]
            other = self.find(CLIENTV3, re.escape(name)) if "load" in figure.fields else []
            return [name, *figure.cells(), figure.spread(), "".join(it.ratio() for it in other)]

        figures = [*self.find(OWN, r"1|at 50|memory"), *self.find(LOADS, REAL_SHAPES), *self.find("disk")]
        return table(
            ["Figure", "Kijabi", "etcd", "Ratio", "Range", "Ratio under clientv3"], map(row, figures)
        )

    def loads(self) -> str:
        loads: dict[str, dict[str, Figure]] = {}
        for figure in self.find(LOADS):
            loads.setdefault(figure.fields["load"], {})[figure.fields["metric"]] = figure
        metrics = ("rate", "cpu", "latency", "memory")
        behind = [
            [name, *(load[it].ratio() if it in load else "" for it in metrics)]
            for name, load in loads.items()
            if any(it.is_behind() for it in load.values())
        ]
        medians = [f"median of all {len(loads)}", *(number(self.median(LOADS, it)) for it in metrics)]
        head = ["Kijabi ÷ etcd", "Rate", "CPU", "p99 of a quiet client", "Anonymous memory"]
        return table(head, [medians, *behind])

    def tools(self) -> str:
        def row(figure: Figure) -> list[str]:
            name, peer = f"{figure.fields['section']}: {figure.fields['name']}", figure.fields["peer"]
            return [
                name,
                figure.value("ours"),
                f"{peer['program']}: {figure.value('peer')}" if peer["values"] else "",
            ]

        return table(["Figure", "Kijabi", "Compared with"], map(row, self.find("standby|archive|counters")))

    def cluster(self) -> str:
        rows = ([it.fields["name"], *it.cells()] for it in self.find(r"\d+ applications"))
        return table(["Figure", "Kijabi", "Kubernetes", "Ratio"], rows)

    def lists(self) -> str:
        def worst(name: str) -> list[str]:
            figures = self.find("eight lists", f".*{name}")
            sides = (
                max(median(it.fields[side]["values"] or [0]) for it in figures) for side in ("ours", "peer")
            )
            ratios = [median(it.ratios()) for it in figures if it.ratios() and "memory" not in name]
            return [name, *map(number, sides), number(max(ratios)) if ratios else ""]

        names = ["growth of memory, MiB", "CPU a list, ms", "a quiet client's p99, ms", "elections"]
        return table(["The worst form's", "Kijabi", "Kubernetes", "Highest ratio"], map(worst, names))

    def edge(self) -> str:
        rows = (
            [f"{it.fields['section']}: {it.fields['name']}", *it.cells(), it.spread()]
            for it in self.find("ingress|DNS")
        )
        return table(["Figure", "Kijabi", "nginx or CoreDNS", "Ratio", "Range"], rows)

    def readme(self) -> str:
        compared = {**RATES, "CPU a put, 1,000 clients, µs": "1,000 clients: CPU a put"}
        rows = [
            [label, *self.one(OWN, name).cells(), self.one(CLIENTV3, name).ratio()]
            for label, name in compared.items()
        ]
        medians = [number(self.median(it, "rate")) for it in (OWN, CLIENTV3)]
        rows.insert(len(RATES), ["Median of these rates", "", "", *medians])
        rows.append(["Memory of an empty member, MiB", *self.one(OWN, "memory").cells(), ""])
        rows.append(["Peak disk space under churn, MiB", *self.one("disk", "peak").cells(), ""])
        return table(["Load", "Kijabi", "etcd", "Ratio", "Ratio under clientv3"], rows)

    def page(self, path: Path) -> str:
        """The page with current figures in each block, which is named after a method."""

        def fill(found: re.Match[str]) -> str:
            content: Callable[[], str] = getattr(self, found[2])
            return f"{found[1]}\n{content()}\n{found[3]}"

        return BLOCK.sub(fill, path.read_text())

    def chart(self) -> str:
        bars = {label: self.one(OWN, name) for label, name in RATES.items()}
        bars["Pods Ready, against Kubernetes"] = self.one(r"\d+ applications", "pods Ready")
        rates = [it for it in self.find(LOADS) if it.fields["metric"] == "rate"]
        slowest = min(rates, key=lambda it: median(it.ratios()))
        bars[f"Slowest load: {slowest.fields['load']}"] = slowest
        ratios = {label: median(it.ratios()) for label, it in bars.items()}
        ratios["Median of puts, gets and events"] = self.median(OWN, "rate")
        ratios["That median under clientv3"] = self.median(CLIENTV3, "rate")
        return draw(dict(sorted(ratios.items(), key=lambda it: -it[1])))


def draw(ratios: dict[str, float]) -> str:
    left, unit, bottom = 290, 400 / max(ratios.values()), 44 + 28 * len(ratios)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="760" height="{bottom + 28}"'
        ' font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" rx="8" fill="white"/>',
        '<text x="16" y="26" font-weight="bold">Throughput relative to etcd or Kubernetes, on 2 cores</text>',
    ]
    for row, (label, ratio) in enumerate(ratios.items()):
        top, colour = 44 + 28 * row, "#4a8fd9" if ratio >= 1 else "#e08a3c"
        lines += [
            f'<text x="{left - 10}" y="{top + 15}" text-anchor="end">{label}</text>',
            f'<rect x="{left}" y="{top}" width="{ratio * unit:.0f}" height="20" fill="{colour}"/>',
            f'<text x="{left + max(ratio, 1) * unit + 6:.0f}" y="{top + 15}">{number(ratio)}&#215;</text>',
        ]
    lines += [
        f'<path d="M{left + unit:.0f} 38V{bottom}" stroke="black" stroke-dasharray="3"/>',
        f'<text x="{left + unit:.0f}" y="{bottom + 16}" text-anchor="middle">equal</text>',
    ]
    return "\n".join([*lines, "</svg>\n"])


def main() -> None:
    if sys.argv[1:]:
        results = json.loads(Path(sys.argv[1]).read_text())
        if any(it.get("hides_ratio") for it in results["figures"]):
            sys.exit("the figures need a run of an optimised program")
        figures = ",\n".join(json.dumps(it, ensure_ascii=False) for it in results.pop("figures"))
        RESULTS.write_text(f'{json.dumps(results)[:-1]}, "figures": [\n{figures}\n]}}\n')
    run = Run()
    CHART.write_text(run.chart())
    for path in PAGES:
        path.write_text(run.page(path))


if __name__ == "__main__":
    main()
