"""Writes the README's table and chart from the figures: `scripts/cluster-tests.sh tool speed_chart`."""

import re

from harness.lab import ROOT

CHART, README = ROOT / "docs/speed.svg", ROOT / "README.md"
HEADER = "| Load | Kijabi | etcd | Ratio |\n|---|---|---|---|\n"
RATIO = r"(?P<ratio>\d+\.\d+)"
RATES = rf"(?P<kijabi>\d+)\S* \| (?P<etcd>\d+)\S* \| {RATIO}"
# Each label, and where the page has its figures. Only those of the current version belong here.
ROWS = {
    "Puts a second, 1,000 clients": rf"\| 1,000 clients: puts per second \| {RATES}",
    "Puts a second, one client": rf"\| 1 client: puts per second \| {RATES}",
    "Gets a second, 1,000 clients": rf"\| 1,000 clients: gets per second \| {RATES}",
    "Gets a second, one client": rf"\| 1 client: gets per second \| {RATES}",
    "Watch events a second, 1,000 watchers": rf"\| 1,000 watchers: events per second \| {RATES}",
    "Median load of Kijabi's generator": rf"median of \d+ loads has {RATIO}",
    "Median load of a clientv3 program": rf"clientv3 program had medians of {RATIO}",
}
BARS = {
    **ROWS,
    "Streamed lists of large values": rf"RangeStream of large values \| {RATIO}",
    "Pods Ready, against Kubernetes": rf"{RATIO} for pods Ready",
}


def figures(pattern: str) -> dict[str, str]:
    page = " ".join((ROOT / "docs/reference/figures.md").read_text().split())
    found = re.search(pattern, page)
    assert found, f"the figures have nothing that matches {pattern}"
    return found.groupdict()


def table() -> str:
    text = HEADER
    for label, pattern in ROWS.items():
        found = figures(pattern)
        rates = [f"{int(found[it]):,}" if it in found else "" for it in ("kijabi", "etcd")]
        text += f"| {' | '.join([label, *rates, found['ratio']])} |\n"
    return text


def render() -> str:
    ratios = {label: float(figures(pattern)["ratio"]) for label, pattern in BARS.items()}
    ratios = dict(sorted(ratios.items(), key=lambda it: -it[1]))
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
            f'<text x="{left + max(ratio, 1) * unit + 6:.0f}" y="{top + 15}">{ratio:g}&#215;</text>',
        ]
    lines += [
        f'<path d="M{left + unit:.0f} 38V{bottom}" stroke="black" stroke-dasharray="3"/>',
        f'<text x="{left + unit:.0f}" y="{bottom + 16}" text-anchor="middle">equal</text>',
    ]
    return "\n".join([*lines, "</svg>\n"])


if __name__ == "__main__":
    CHART.write_text(render())
    README.write_text(re.sub(re.escape(HEADER) + r"(\|.*\n)*", table(), README.read_text()))
