"""The patterns of the linker script take the functions that ran, and no large ones that did not."""

from fnmatch import fnmatchcase

from tools.code_order import HOT, read_sections, script

RAN = {"4role3hot": HOT | 1, "4role4warm": 1, "4role5other": 16}


def test_functions_are_grouped_by_their_uses_whatever_their_hashes(tmp_path):
    archive = "/deps/librole-0123456789abcdef.rlib(role.o)"
    names = [*RAN, "4role4wary", "6unused"]
    lines = [
        f" {at}000 {at}000 1000 16 {archive}:(.text._ZN{it}17h{'0' * 16}E)" for at, it in enumerate(names)
    ]
    (tmp_path / "map").write_text("\n".join(lines))
    sections = read_sections(tmp_path / "map")
    for section, name in zip(sections, names, strict=True):
        section.uses = RAN.get(name, 0)
    written = script(sections).splitlines()
    patterns = [line for line in written if line.startswith(".text")]
    rebuilt = {name: f".text._ZN{name}17h{'f' * 16}E" for name in names}
    taken = [[name for name in names if fnmatchcase(rebuilt[name], pattern)] for pattern in patterns]
    assert taken == [["4role4warm"], ["4role3hot"], ["4role5other"]]
    assert written.count("*/librole-*(") == 3
