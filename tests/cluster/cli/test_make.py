"""`make up`, `make down` and their installer change only what is theirs."""

import os
import shutil
import signal
import subprocess
import tomllib

import pytest

from harness import eventually
from harness.lab import ROOT, run

UNPRIVILEGED = ["setpriv", "--inh-caps=-all", "--bounding-set=-sys_admin,-net_admin"]
MARKER = "bin/made-by-make-up"
# Like Debian's, it enables the unit of each package that it installs.
APT_GET = """
command=$1; shift
for name; do
    case $command,$name in
        *,-*) ;;
        install,*)
            touch /lib/systemd/system/$name.service
            ln -s /lib/systemd/system/$name.service /etc/systemd/system/multi-user.target.wants ;;
        download,*) dpkg-deb --build "$HOME/package" ${name}_1_all.deb ;;
    esac
done
"""


def make(target, data, program=None):
    command = [*UNPRIVILEGED, "make", "-s", "-C", ROOT, target, f"KIJABI_DATA={data}"]
    command.append(f"KIJABI_BINARY={program or shutil.which('kijabi')}")
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


def write(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)


def read(directory):
    return {str(it.relative_to(directory)): it.read_text() for it in directory.rglob("*") if it.is_file()}


def test_without_privileges_the_demo_has_simulated_nodes(tmp_path_factory):
    # A short path, because it holds a socket.
    data = tmp_path_factory.mktemp("up")
    try:
        code, said = make("up", data)
        assert code == 0 and "no CAP_SYS_ADMIN" in said and "pods are simulated" in said, said
        assert (data / MARKER).read_text() == (data / "pki/ca.crt").read_text()
        assert "All checks passed" in said
        pasted = run("sh", "-ec", "\n".join(line for line in said.splitlines() if line.startswith("  KUBE")))
        replicas = ["get", "deploy/echo-hname", "-ojsonpath={.spec.replicas}"]
        assert "scaled" in pasted and run("kubectl", f"--kubeconfig={data}/admin.conf", *replicas) == "3"
        run("kubectl", f"--kubeconfig={data}/admin.conf", "scale", "deploy/echo-hname", "--replicas=1")
        assert "names no program" in make("up", data, "/missing")[1]
        copy = tmp_path_factory.mktemp("copy")
        run("cp", data / "kijabi.pid", data / "machine.lock", copy)
        run("kijabi", "down", "--data-dir", copy)
        code, said = make("up", data)
        assert code == 0 and "the tour" not in said and "runs already" in said, said
        assert run("kubectl", f"--kubeconfig={data}/admin.conf", *replicas) == "1"
        write(data, {"notes": "mine", "pki/jane.key": "mine"})
    finally:
        code, said = make("down", data)
    assert code == 0 and "notes" in said, said
    assert read(data) == {"notes": "mine", "pki/jane.key": "mine"}


def test_down_can_find_a_process_that_has_not_written_its_pid_yet(tmp_path):
    write(tmp_path, {"program": "#!/bin/sh\necho $$\n"})
    data = tmp_path / "data"
    code, said = make("up", data, tmp_path / "program")
    assert code and "kijabi ended" in said, said
    assert (data / "kijabi.pid").read_text() == (data / "kijabi.log").read_text()


def test_a_failed_tour_is_not_repeated_and_ctrl_c_stops_the_cluster(tmp_path):
    steps = 'demo) exit 1 ;; up) touch "$3/up"; exec timeout 300 tail -f "$0" ;; down) kill $(cat "$3"/*.pid)'
    write(tmp_path, {"program": f"#!/bin/sh\ncase $1 in {steps} ;; esac\n"})
    data = tmp_path / "data"
    code, said = make("up", data, tmp_path / "program")
    assert code and "the tour failed" in said, said
    variables = ["env", "--default-signal", f"KIJABI_DATA={data}", f"KIJABI_BINARY={tmp_path}/program"]
    with subprocess.Popen([*UNPRIVILEGED, *variables, ROOT / "scripts/up.sh"]) as up:
        eventually((data / "up").exists)
        up.send_signal(signal.SIGINT)
        assert up.wait() == 130
    eventually(lambda: not os.path.exists(f"/proc/{int((data / 'kijabi.pid').read_text())}/exe"))


def test_a_new_build_stops_only_the_process(tmp_path):
    write(tmp_path, {"new": '#!/bin/sh\necho "new $1"\n'})
    data = tmp_path / "data"
    write(data, {MARKER: "", "bin/kijabi": '#!/bin/sh\ntouch "$3/torn-down"\n'})
    with subprocess.Popen(["timeout", "60", "tail", "-f", data / "bin/kijabi"]) as old:
        write(data, {"kijabi.pid": str(old.pid)})
        assert "new up" in make("up", data, tmp_path / "new")[1]
        assert old.poll() and not (data / "torn-down").exists()


@pytest.mark.parametrize("others", [{}, {"kijabi.log": ""}])
def test_a_program_of_the_user_is_not_replaced(tmp_path, others):
    write(tmp_path, files := {"bin/kijabi": "mine"} | others)
    for target in ("up", "down"):
        assert "nothing" in make(target, tmp_path)[1]
        assert read(tmp_path) == files


def test_a_taken_port_is_named_before_anything_is_changed(tmp_path):
    script = 'busybox httpd -p 6443 && ! KIJABI_DATA="$1" KIJABI_BINARY=/bin/false "$0" 2>&1'
    alone = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
    assert "port 6443 is in use" in run(*alone, "sh", "-c", script, ROOT / "scripts/up.sh", tmp_path)
    assert read(tmp_path) == {}


@pytest.mark.parametrize(
    "files, targets",
    [
        ({"machine.yaml": ""}, ["up", "down"]),
        ({"machine.yaml": "", "bin/kijabi": "", MARKER: ""}, ["up", "down"]),
        ({}, ["up", "down"]),
        ({"bin/kijabi": ""}, ["up", "down"]),
        ({"bin/kijabi": "", MARKER: "an earlier CA"}, ["down"]),
    ],
    ids=["init", "init after a demo", "up", "no marker", "up after a demo"],
)
def test_another_clusters_directory_is_left_alone(tmp_path, files, targets):
    files = files | {"pki/ca.crt": "a CA", "agent/volumes/pvc-1/rows": "precious"}
    write(tmp_path, files)
    for target in targets:
        code, said = make(target, tmp_path)
        assert (code == 0) == (target == "down") and "nothing" in said, said
        assert read(tmp_path) == files


@pytest.mark.parametrize("interrupted", [False, True])
def test_servers_are_unpacked_and_no_unit_is_enabled(tmp_path, interrupted):
    unit = "/lib/systemd/system/containerd.service"
    # An interrupted installation leaves a working program, and a unit that the next one enables.
    left = f"-L,*) echo {unit} ;; *,containerd) touch {unit}; echo install ok unpacked ;;"
    answers = f"{left if interrupted else ''} *,containerd | *,etcd-server) ;; *) echo install ok installed"
    scripts = {
        "bin/apt-get": APT_GET,
        "bin/dpkg-query": f"case $1,$4 in {answers} ;; esac",
        "bin/containerd": "true" if interrupted else "false",
        "bin/etcd": "false",
        "package/usr/bin/etcd": "echo unpacked",
    }
    write(tmp_path, {name: f"#!/bin/sh\n{text}\n" for name, text in scripts.items()})
    write(tmp_path, {"package/DEBIAN/control": "Package: etcd-server\nVersion: 1\nArchitecture: all\n"})
    script = """
        mount -t tmpfs none /etc/systemd/system; mount -t tmpfs none /lib/systemd/system
        mkdir /etc/systemd/system/multi-user.target.wants; chmod 755 "$HOME/package/DEBIAN"
        apt-get install ssh
        "$0" node bench >&2
        echo $(ls /lib/systemd/system); ls /etc/systemd/system/*.wants; "$HOME/.cache/kijabi/programs/bin/etcd"
    """
    variables = [f"HOME={tmp_path}", f"PATH={tmp_path}/bin:{os.environ['PATH']}"]
    said = run("env", *variables, "unshare", "--mount", "sh", "-ec", script, ROOT / "scripts/install.sh")
    assert said.splitlines()[-3:] == ["containerd.service ssh.service", "ssh.service", "unpacked"]


def limited(script, **files):
    """Runs it on 16 cores, in a root cgroup with these files."""
    limits = "".join(
        f"echo {text} >/sys/fs/cgroup/{name.replace('_', '.')}; " for name, text in files.items()
    )
    script = f"mount -t tmpfs none /sys/fs/cgroup; {limits} nproc() {{ echo 16; }}; export -f nproc; {script}"
    return run("env", "-C", ROOT, "CARGO_BUILD_JOBS=", "unshare", "--mount", "bash", "-ec", script).strip()


@pytest.mark.parametrize(
    "jobs, limits, expected",
    [
        ("2", {}, "2"),
        ("-13", {}, "3"),
        ("", {"cpu_max": "150000 100000", "memory_max": "max"}, "2"),
        ("", {"cpu_max": "max 100000", "memory_max": 4 << 30}, "1"),
    ],
)
def test_rocksdb_is_built_within_the_limits(tmp_path, jobs, limits, expected):
    write(tmp_path, {"xargs": '#!/bin/sh\n[ "$2" = -P ] || exec /usr/bin/xargs "$@"\necho $3 >&3; exit 1\n'})
    build = f"PATH={tmp_path}:$PATH CARGO_BUILD_JOBS={jobs} scripts/rocksdb.sh {tmp_path}/out"
    assert limited(f"! {build} 3>&1 2>/dev/null", **limits) == expected
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("target", ["up", "test"])
def test_too_little_memory_or_disk_is_named_before_the_build(tmp_path, target):
    variables = f"KIJABI_BINARY= KIJABI_DATA={tmp_path}/data CARGO_TARGET_DIR={tmp_path}/target"
    script = f"mount -t tmpfs -o size=9m none {tmp_path}; ! {variables} scripts/{target}.sh 2>&1"
    assert "of memory, and 1024 are available" in limited(script, memory_max=1 << 30)
    assert f"of disk in {tmp_path}/target, and 9 are free" in limited(script)
    script = f"mount -t tmpfs -o size=9m none {tmp_path}; mkdir {tmp_path}/target; export TMPDIR={tmp_path}"
    script += f"; mount -t tmpfs -o size=99g none {tmp_path}/target; ! {variables} scripts/{target}.sh 2>&1"
    assert "9 are free; TMPDIR names" in limited(script)


def test_the_date_of_the_packages_does_not_reach_cargo(tmp_path):
    build = 'echo "date: $SOURCE_DATE_EPOCH"; exit 1'
    write(
        tmp_path,
        {"cargo": f'#!/bin/sh\nif [ "$1" = build ]; then {build}; fi\n', "librocksdb.a": "!<arch>\n"},
    )
    variables = [f"PATH={tmp_path}:{os.environ['PATH']}", "KIJABI_BINARY="]
    variables += [f"CARGO_TARGET_DIR={tmp_path}", f"KIJABI_ROCKSDB={tmp_path}"]
    command = ["env", *variables, "SOURCE_DATE_EPOCH=1700000000", ROOT / "scripts/dist.sh", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True)
    assert "date: 0" in done.stdout.splitlines(), done


def library(folder, source):
    folder.mkdir(exist_ok=True)
    (folder / "only.c").write_text(source)
    run("env", "-C", folder, "sh", "-c", "cc -fPIC -c only.c && ar crs librocksdb.a only.o")


def sourced(tmp_path, script, *variables):
    """Runs a copy of the scripts, whose rocksdb.sh makes an empty library at once."""
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts", dirs_exist_ok=True)
    build = '#!/bin/sh\necho "built $1" >&2; mkdir -p "$1"; ar crs "$1/librocksdb.a"\n'
    (tmp_path / "scripts/rocksdb.sh").write_text(build)
    command = ["env", "-C", tmp_path, f"KIJABI_ROCKSDB={tmp_path}/cache", *variables, "bash", "-ec", script]
    return subprocess.run(command, capture_output=True, text=True)


def test_a_library_that_does_not_link_is_never_reused(tmp_path):
    library(tmp_path / "cache", "void of_a_later_gcc(void); void use(void) { of_a_later_gcc(); }")
    first, second = (sourced(tmp_path, "source scripts/env.sh; echo $ROCKSDB_LIB_DIR") for _ in range(2))
    folder = f"{tmp_path}/cache/gcc-{run('cc', '-dumpversion').strip()}"
    assert first.stdout == second.stdout == f"{folder}\n", first
    assert "of_a_later_gcc" in first.stderr and f"built {folder}" in first.stderr
    assert "built" not in second.stderr


def test_compilers_of_two_versions_are_named_before_anything_is_built(tmp_path):
    newer = '#!/bin/sh\necho "void later(); void use() { later(); }" | exec c++ "$@"\n'
    write(tmp_path, {"newer": newer})
    done = sourced(tmp_path, "source scripts/env.sh; echo goes on", f"CXX={tmp_path}/newer")
    assert done.returncode != 0 and "must be of one GCC" in done.stderr, done
    assert "built" not in done.stderr and not done.stdout


def test_the_packages_get_the_libstdcxx_of_the_compiler_that_links(tmp_path):
    show = 'readlink -f "$ROCKSDB_LIB_DIR/libstdc++.a"; exit 1'
    write(tmp_path, {"cargo": f'#!/bin/sh\nif [ "$1" = build ]; then {show}; fi\n'})
    # Debian has its own GCC under this name, whichever one is the default.
    write(tmp_path, {f"{os.uname().machine}-linux-gnu-g++": "#!/bin/sh\necho /another/libstdc++.a\n"})
    library(tmp_path / "cache", "int LZ4_versionNumber(void); int use(void) { return LZ4_versionNumber(); }")
    variables = [f"PATH={tmp_path}:{os.environ['PATH']}", "KIJABI_BINARY=", "CXX="]
    variables += [f"CARGO_TARGET_DIR={tmp_path}", f"KIJABI_ROCKSDB={tmp_path}/cache"]
    done = subprocess.run(
        ["env", *variables, ROOT / "scripts/dist.sh", tmp_path], capture_output=True, text=True
    )
    own = os.path.realpath(run("c++", "-print-file-name=libstdc++.a").strip())
    assert own in done.stdout.splitlines(), done


def test_flags_of_libtest_and_of_criterion_reach_only_their_own_targets():
    members = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["members"]
    crates = [crate for member in members for crate in ROOT.glob(member) if (crate / "src/lib.rs").exists()]
    assert ROOT / "benches/cluster" in crates
    for crate in crates:
        manifest = tomllib.loads((crate / "Cargo.toml").read_text())
        assert all(it.get("bench") is False for it in [manifest.get("lib", {}), *manifest.get("bin", [])]), (
            crate
        )
        assert not any(it.get("test") for it in manifest.get("bench", [])), crate
