"""What stops `scripts/kubernetes.sh`."""

from tools.kubernetes_update import gate_problems, schema_problems

OLD = "package a/v1 p g v1\ntype Ship kind\n  mast 1 string\n"
NEW = OLD + "  sail 2 Sail gate=Sails\ntype Sail\n  area 1 int32\n"


def gates(status, default="off"):
    return f"{status}: why\n  Sails {default}\n    a/v1.Ship.sail\n"


def test_a_new_field_must_be_off_or_wait_for_the_new_level():
    assert list(schema_problems(OLD, NEW, "", 38)) == ["field a/v1.Ship.sail is not classified gate=Sails"]
    for status, count in [("off", 0), ("1.38", 0), ("1.37", 1), ("on", 1)]:
        assert len(list(schema_problems(OLD, NEW, gates(status), 38))) == count, status


def test_kinds_do_not_come_or_go_unnoticed():
    assert list(schema_problems(OLD, OLD.replace("Ship", "Boat"), "", 38)) == [
        "kind a/v1.Ship has disappeared",
        "kind a/v1.Boat is not classified",
    ]


def test_a_new_gate_or_default_must_be_classified():
    stages = [{"version": "1.37", "default": False}, {"version": "1.38", "default": True}]
    upstream = [{"name": "Sails", "versionedSpecs": stages}]
    for table, level, wanted in [
        ("", 36, []),
        ("", 37, ["gate Sails is not classified; it is off by default"]),
        (gates("off"), 37, []),
        (gates("off"), 38, ["gate Sails is now on by default"]),
        (gates("off", "1.38"), 38, ["gate Sails is on by default and not implemented"]),
        (gates("1.38", "1.38"), 38, []),
    ]:
        assert list(gate_problems(upstream, table, level)) == wanted
