"""The stages of the gate, `make prove`, `make release-check` and the smaller targets.

A command is bash, run in the checkout's root with the functions of scripts/stages.sh.
"""

from dataclasses import dataclass, replace

# The release that this one must be compatible with.
PREVIOUS = "a728bea7"
MINUTES_MAX = 45


@dataclass(frozen=True)
class Seeds:
    """The command runs again and again, with the next `step` seeds from FIRST up to END."""

    step: int
    minutes: float
    # A variable that may bound their number, too.
    most: str = ""


@dataclass(frozen=True)
class Stage:
    name: str
    command: str
    # Stages that must have passed first.
    after: tuple[str, ...] = ()
    # If not None, this is a build: it runs whenever a stage after it does, which starts with these commands.
    provides: str | None = None
    # The beginnings of the paths whose change makes it urgent.
    areas: tuple[str, ...] = ()
    # Neither the record nor a deadline keeps it from running.
    always: bool = False
    seeds: Seeds | None = None
    # A build that is stopped after this time, and continued by the next stage.
    pause_after_minutes: float | None = None


def in_halves(build: Stage) -> list[Stage]:
    """For a build that can outlast a stage on two cores. Cargo keeps what the first half has compiled."""
    first = replace(build, name=f"{build.name}-start", provides="", pause_after_minutes=35)
    return [first, replace(build, after=(*build.after, first.name))]


STORE = ("store/", "proto/", "common/")
API = ("controlplane/apiserver/", "controlplane/model/", "controlplane/kinds/", "controlplane/cel/")
WORKLOADS = ("controlplane/controllers/", "controlplane/scheduler/", "controlplane/client/")
# The directories of tests/cluster, in parts of about equal length, and the source that each part is about.
PARTS: dict[str, tuple[str, tuple[str, ...]]] = {
    "api": ("apiserver auth machinery", API),
    "workloads": ("controllers dra storage workloads", WORKLOADS),
    "node": ("kubelet node", ("agent/node/",)),
    "network": ("addons network", ("agent/network/", "controlplane/ingress/", "controlplane/addons/")),
    "history": ("history", ("controlplane/history/", "controlplane/inspect/")),
    "store": ("store", (*STORE, "docs/guides/store", "examples/store/")),
    "operations": (
        "cli life monitoring operations tooling upgrade",
        (
            "kijabi/src/",
            "controlplane/lifecycle/",
            "scripts/",
            "packaging/",
            "docs/",
            "examples/",
            "README.md",
        ),
    ),
}
# Most long tests are in these directories, so they are spread over more stages.
LONG_PARTS = {name: directories for name, (directories, _) in PARTS.items()} | {
    "operations": "cli monitoring operations tooling upgrade",
    "life-a": "life/test_[a-e]*.py",
    "life-f": "life/test_[f-l]*.py",
    "life-m": "life/test_[m-r]*.py",
    "life-s": "life/test_[s-z]*.py",
}


def cluster_tests(prefix: str, build: str) -> list[Stage]:
    parts = [
        Stage(
            f"{prefix}-{name}",
            f"in_lab {directories}",
            after=(build,),
            areas=(*source, *(f"tests/cluster/{it}/" for it in directories.split())),
        )
        for name, (directories, source) in PARTS.items()
    ]
    names = tuple(it.name for it in parts)
    return [*parts, Stage(f"{prefix}-conformance", f"count_conformance {' '.join(names)}", after=names)]


def fault_schedules(name: str, after: tuple[str, ...], seeds: Seeds | None = None) -> Stage:
    variables = f"KIJABI_PROVE_SCHEDULES={name} KIJABI_PROVE_SEED=$FIRST KIJABI_PROVE_RUNS=$((END - FIRST))"
    command = "rust_tests many_seeds --ignored --nocapture"
    return Stage(f"faults-{name}", f"needs_root; {variables} {command}", after, seeds=seeds)


def simulation(name: str, flag: str) -> list[Stage]:
    """One build serves the search for planted bugs and, with the bugs switched off, the seeds."""
    build = f"{name}-build"
    program = f"SIMULATION=$CARGO_TARGET_DIR/planted/target/quick/kijabi-{name}"
    return [
        Stage(build, f"tool plant_bugs {flag} --build-only", provides=program),
        Stage(f"{name}-seeds", '"$SIMULATION" "$FIRST..$END"', (build,), seeds=Seeds(20, 30)),
        Stage(f"{name}-bugs", f'tool plant_bugs {flag} --program "$SIMULATION"', (build,)),
    ]


LINT = Stage("lint", "make --no-print-directory lint", always=True)
BUILD = Stage(
    "build",
    "cargo build --workspace --all-targets --locked",
    provides="export KIJABI_BINARY=${KIJABI_BINARY:-$CARGO_TARGET_DIR/debug/kijabi}",
)
# Criterion refuses libtest's flags, so the benches are not a part of `cargo test`.
DOCS = Stage(
    "docs-and-benches",
    "cargo test --workspace --locked --quiet --no-fail-fast --doc; cargo test --workspace --locked --quiet --bench '*'",
    ("build",),
    areas=("benches/",),
)
TESTS = [
    BUILD,
    Stage("test", "make --no-print-directory test", ("build",), always=True),
    Stage(
        "end-to-end",
        "install_for_tests; scripts/rust-tests.sh rest",
        ("build",),
        areas=(*STORE, "benches/", "tests/harness/", "tests/tests/", "tests/faults/"),
    ),
    DOCS,
    *cluster_tests("debug", "build"),
]
CHECK = [
    LINT,
    BUILD,
    Stage(
        "crates",
        "scripts/install.sh check; scripts/rust-tests.sh crates;"
        " scripts/cluster-tests.sh alone apiserver/core apiserver/test_recorded_answers.py",
        ("build",),
    ),
    DOCS,
]

OPTIMISED = ("optimised", "build")
PREVIOUS_BUILD = Stage(
    "previous",
    f'[ -n "${{KIJABI_OLDER_BINARY:-}}" ] || scripts/released.sh program {PREVIOUS}',
    provides=f"export KIJABI_OLDER_BINARY=${{KIJABI_OLDER_BINARY:-$(scripts/released.sh program {PREVIOUS})}}",
)
PROVE = [
    BUILD,
    Stage(
        "optimised",
        '[ -n "${KIJABI_BINARY:-}" ] || cargo build --release --locked -p kijabi; scripts/install.sh prove',
        provides="export KIJABI_BINARY=${KIJABI_BINARY:-$CARGO_TARGET_DIR/release/kijabi}",
    ),
    PREVIOUS_BUILD,
    *simulation("simulation", ""),
    *simulation("control-simulation", "--control"),
    Stage(
        "membership",
        "KIJABI_MEMBERSHIP_SEEDS=$FIRST..$END rust_tests membership_sequences",
        ("build",),
        seeds=Seeds(6, 10),
    ),
    fault_schedules("fixed", OPTIMISED),
    fault_schedules("rapid", OPTIMISED, Seeds(1, 20)),
    fault_schedules("combined", OPTIMISED, Seeds(1, 20)),
    fault_schedules("upgrade", (*OPTIMISED, "previous"), Seeds(1, 10)),
    Stage("long-rust", "install_for_tests; scripts/rust-tests.sh long", OPTIMISED),
    Stage(
        "lives",
        'needs_root; tool life --jobs "$((END - FIRST))" "$FIRST..$END"',
        OPTIMISED,
        seeds=Seeds(2, 25, "KIJABI_PROVE_LIVES"),
    ),
    Stage("soak", "needs_root; tool soak", OPTIMISED),
    *(Stage(f"long-{name}", f"in_lab -m long {paths}", OPTIMISED) for name, paths in LONG_PARTS.items()),
    Stage("corpus-kubelet", "KIJABI_CORPUS=all in_lab kubelet", OPTIMISED),
    Stage("corpus-controllers", "KIJABI_CORPUS=all in_lab controllers", OPTIMISED),
    Stage("extremes", "KIJABI_EXTREMES=$FIRST..$END in_lab -k extremes", OPTIMISED, seeds=Seeds(3, 15)),
    Stage("hosts", "needs_root; scripts/host-tests.sh", OPTIMISED),
]

THIRD_PARTY = [
    BUILD,
    Stage("third-party-etcd", "install_for_tests; scripts/rust-tests.sh etcd-3.7", ("build",)),
    Stage("third-party-cluster", "build_go_example; KIJABI_LONG=1 in_lab -m third_party", ("build",)),
    Stage("third-party-hosts", "needs_root; scripts/host-tests.sh -m third_party", ("build",)),
]

WITH_PREVIOUS = ("dist", "previous")
WITH_PREVIOUS_OPTIMISED = ("dist", "previous-optimised")
RELEASE = [
    *in_halves(Stage("dist", "build_dist", provides="use_dist")),
    PREVIOUS_BUILD,
    Stage("packages", "without_lab release/test_packages.py", ("dist",)),
    Stage("demo", 'needs_root; scripts/host-tests.sh test_installed.py -k "deb or archive"', ("dist",)),
    *cluster_tests("cluster", "dist"),
    Stage("upgrade-packages", "without_lab release/test_upgrade.py", WITH_PREVIOUS),
    Stage("upgrade-life", "KIJABI_LONG=1 without_lab life/test_{level,rollback,upgrade}.py", WITH_PREVIOUS),
    Stage("upgrade-lab", "KIJABI_LONG=1 in_lab store/test_histories.py", WITH_PREVIOUS),
    *in_halves(
        Stage(
            "previous-optimised",
            f"older_optimised {PREVIOUS}",
            provides=f"OLDER=$(older_optimised {PREVIOUS})",
        )
    ),
    Stage("speed-loads", "speed --sections=loads --load-rounds=2", WITH_PREVIOUS_OPTIMISED),
    Stage("speed-disk", "speed --sections=disk", WITH_PREVIOUS_OPTIMISED),
    Stage("speed-others", "speed --sections=store,cluster,ingress,dns --rounds=2", WITH_PREVIOUS_OPTIMISED),
    Stage("speed-lists", "speed --sections=lists --rounds=1", WITH_PREVIOUS_OPTIMISED),
    Stage("container-podman", "without_lab release/test_container.py", ("dist",)),
    Stage("container-docker", "needs_root; scripts/vm-tests.sh -k test_container", ("dist",)),
    Stage("first-hour", "first_hour", ("dist",)),
    *in_halves(Stage("arm64-dist", "build_arm64", provides="")),
    Stage(
        "arm64",
        "KIJABI_DIST=$CARGO_TARGET_DIR/oldest/dist without_lab release/test_arm64.py",
        ("dist", "arm64-dist"),
    ),
]

GROUPS: dict[str, list[Stage]] = {
    "check": CHECK,
    "tests": TESTS,
    "gate": [LINT, *TESTS],
    "prove": PROVE,
    "third-party": THIRD_PARTY,
    "release": RELEASE,
}
