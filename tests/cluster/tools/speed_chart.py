"""Draws the README's chart from the page of figures: `scripts/cluster-tests.sh tool speed_chart`."""

import re

from harness.lab import ROOT

CHART = ROOT / "docs/speed.svg"
CELL = r"[^|]*\| "
# Each label, and what precedes its ratio on the page.
BARS = {
    "Pods Ready on simulated nodes, against Kubernetes": r"pods Ready per second \| " + 2 * CELL,
    "Median of all store loads, against etcd": r"median\sof\s\d+\sloads\shas\s",
    "Puts of 1,000 clients, against etcd": r"3 \| 1,000 clients: puts per second \| " + 2 * CELL,
    "DNS queries, against CoreDNS": r"queries per second \| " + 2 * CELL,
    "Puts of one client, against etcd": r"3 \| 1 client: puts per second \| " + 2 * CELL,
    "Ingress requests, against nginx": r"requests per second \| " + 2 * CELL,
    "Streamed lists of large values, against etcd": r"RangeStream of large values \| ",
}


def render() -> str:
    page = (ROOT / "docs/reference/figures.md").read_text()
    ratios = {label: float(re.findall(before + r"([\d.]+)", page)[0]) for label, before in BARS.items()}
    left, unit, bottom = 370, 330 / max(ratios.values()), 44 + 28 * len(ratios)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="760" height="{bottom + 28}"'
        ' font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" rx="8" fill="white"/>',
        '<text x="16" y="26" font-weight="bold">Relative throughput on 2 cores (higher is better)</text>',
    ]
    for row, (label, ratio) in enumerate(ratios.items()):
        top, colour = 44 + 28 * row, "#4a8fd9" if ratio >= 1 else "#e08a3c"
        lines += [
            f'<text x="{left - 10}" y="{top + 15}" text-anchor="end">{label}</text>',
            f'<rect x="{left}" y="{top}" width="{ratio * unit:.0f}" height="20" fill="{colour}"/>',
            f'<text x="{left + max(ratio, 1) * unit + 6:.0f}" y="{top + 15}">{ratio:.1f}&#215;</text>',
        ]
    lines += [
        f'<path d="M{left + unit:.0f} 38V{bottom}" stroke="black" stroke-dasharray="3"/>',
        f'<text x="{left + unit:.0f}" y="{bottom + 16}" text-anchor="middle">equal</text>',
    ]
    return "\n".join([*lines, "</svg>\n"])


if __name__ == "__main__":
    CHART.write_text(render())
