"""A command that is given the wrong kind of data directory says so, and changes nothing."""

import subprocess

import pytest

JOIN = "join 127.0.0.1:1 --token=123456.1234567890123456 --discovery-token-unsafe-skip-ca-verification"
AGENT = "agent --kubeconfig=missing"
UP = "admin.conf store/member/identity"


@pytest.mark.parametrize(
    ("files", "commands", "message"),
    [
        ("machine.yaml node/client.pem", ["up", "store", "import missing", AGENT], "systemctl start kijabi"),
        (f"machine.yaml {UP}", ["up", "up --hollow=1"], "systemctl start kijabi"),
        (f"machine.yaml {UP}", ["store", "export out", "backup restore missing"], "its store is --data-dir"),
        ("../machine.yaml", [AGENT], "systemctl start kijabi"),
        (f"store.begun {UP}", ["up", "init", JOIN, "run", "status"], "machine.yaml is missing"),
        ("node/client.pem", ["up", "init", "init --dry-run", "run"], "machine.yaml is missing"),
        (UP, ["init", JOIN, "run", "recover -f", "backup cluster out", AGENT], "a cluster of `kijabi up`"),
        (
            "member/snap/db",
            ["up", "init", JOIN, "status", "token list", "store member list", AGENT],
            "of a store or of etcd",
        ),
        ("containerd/config.toml log/pods/a", ["up", "init", "store"], "directory of a node agent"),
        (
            "",
            ["run", "status", "doctor", "certs renew", "upgrade --rollback", "upgrade --finish"],
            "is not initialized",
        ),
    ],
)
def test_refusal(tmp_path, files, commands, message):
    def state():
        return {path: (path.stat().st_mode, path.stat().st_mtime_ns) for path in tmp_path.rglob("*")}

    data = tmp_path / "agent"
    for file in files.split():
        (data / file).parent.mkdir(parents=True, exist_ok=True)
        (data / file).write_text("x")
    before = state()
    for command in commands:
        # What is not refused must not reach this machine.
        words = ["unshare", "--net", "--mount", "--pid", "--kill-child", "kijabi", *command.split()]
        done = subprocess.run(
            [*words, f"--data-dir={data}"], cwd=tmp_path, capture_output=True, text=True, timeout=60
        )
        assert done.returncode == 1 and message in done.stderr, (command, done.stderr)
        assert state() == before, command


def test_a_worker_refuses_the_commands_of_the_control_plane(tmp_path):
    ranges = (
        "{pod-network-cidr: 172.16.0.0/16, service-cidr: 10.96.0.0/16, service-dns-domain: cluster.local}"
    )
    settings = tmp_path / "machine.yaml"
    settings.write_text(
        f"{{version: 1, node-name: w, node-ip: 192.0.2.1, kubelet-port: 10250, cluster: {ranges}}}"
    )
    commands = """upgrade missing, upgrade --finish, recover -f, remove m1, backup cluster out, backup unschedule,
        token create, token list, token delete abcdef, certs upload, certs rotate-ca, secrets-encrypt status,
        secrets-encrypt enable, secrets-encrypt rotate-keys, kubeconfig, store member list"""
    for command in commands.split(","):
        words = ["unshare", "--net", "kijabi", *command.split(), f"--data-dir={tmp_path}"]
        done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=60)
        assert done.returncode == 1 and "run this on a control plane machine" in done.stderr, (
            command,
            done.stderr,
        )
        assert list(tmp_path.iterdir()) == [settings], command


@pytest.mark.parametrize("command, code", [("reset -f", 1), ("down", 0)])
def test_a_directory_that_is_not_kijabis_is_left_alone(tmp_path, command, code):
    files = [tmp_path / it for it in ("machine.yaml", "pki/ca.key", "agent/log/mine")]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("mine")
    words = ["unshare", "--net", "kijabi", *command.split(), f"--data-dir={tmp_path}"]
    done = subprocess.run(words, capture_output=True, text=True, timeout=60)
    assert done.returncode == code and "is not a Kijabi data directory" in done.stdout + done.stderr
    assert all(file.exists() for file in files)
