"""The commands of docs/guides/console.md. history/test_console.py has its pages in a browser."""

import contextlib
import re

import pytest

from harness import eventually
from harness.objects import replicated
from harness.own_lab import third_party
from harness.pages import example
from life import long
from life.reader import WEB, own_system, paste, shell, stand_in, write

pytestmark = [long, pytest.mark.timeout(600)]
ADDRESS = r"http://127\.0\.0\.1:\d+/\S+"


@contextlib.contextmanager
def running(machine, line):
    """Types a line at a terminal and yields the address that it prints. Ends it with Ctrl-C."""
    write(machine, "line", line)
    paste(machine, "rm -f keys screen; mkfifo keys")
    with machine.spawn(shell(machine, "script -qfc 'bash line' screen <>keys")) as terminal:
        try:
            yield eventually(lambda: re.search(ADDRESS, (machine.directory / "screen").read_text()))[0]
        finally:
            paste(machine, r"printf '\3' 1<>keys")
            terminal.communicate(timeout=60)


def page(machine, address):
    return paste(machine, f"curl -fsS --noproxy '*' '{address}'")


def test_on_a_desktop(cluster, master):
    paste(master, "kubectl create namespace shop")
    for namespace, name in (("shop", "till"), ("default", "elsewhere")):
        cluster.client().within(namespace).deployments.create(replicated("Deployment", name, 0, WEB))
    opened = master.directory / "opened"
    stand_in(master, "xdg-open", f'cat "$1" >>{opened}')
    plain, with_flags = example("console.md", "sh", "--no-browser").splitlines()

    with running(master, f"DISPLAY=:0 {with_flags}") as address:
        assert address.startswith("http://127.0.0.1:8001/")
        shown = eventually(lambda: "till" in (text := page(master, address)) and text)
        assert "elsewhere" not in shown
    assert not opened.exists()
    with running(master, f"DISPLAY=:0 {plain}") as address:
        eventually(lambda: address in opened.read_text())
        eventually(lambda: "elsewhere" in page(master, address))


@pytest.mark.third_party
def test_through_ssh(cluster, master):
    """Skipped unless `bin/` in KIJABI_THIRD_PARTY has sshd."""
    sshd, laptop = third_party("bin", "sshd"), cluster.new_machine()
    for machine in (master, laptop):
        own_system(machine)
        paste(machine, "ssh-keygen -q -t ed25519 -N '' -f key")
    known = (master.directory / "key.pub").read_text()
    write(laptop, "/etc/ssh/ssh_known_hosts", f"{master.address} {known}")
    write(
        laptop,
        "/etc/ssh/ssh_config",
        f"Host m1\nHostName {master.address}\nIdentityFile {laptop.directory}/key\n",
    )
    settings = (
        f"HostKey {master.directory}/key\nAuthorizedKeysFile {laptop.directory}/key.pub\nStrictModes no\n"
    )
    write(master, "sshd_config", settings)
    paste(
        master,
        f"""id sshd || useradd --system sshd; usermod --password '*' root; mkdir /run/sshd
        rm -rf /root/.kube; ln -sf $(command -v kijabi) /usr/bin/kijabi
        {sshd} -f sshd_config""",
    )
    # The second time finds the port taken if the first console has outlived its connection.
    for _ in range(2):
        with running(laptop, example("console.md", "sh", "ssh")) as address:
            assert master.name in page(laptop, address)
        eventually(lambda: not any("console" in it for it in master.processes()), "the console's end", 30)
