"""Real firewalls on a worker, opened for the node server only, and jumbo frames."""

import subprocess

import pytest

from harness import debian, lab
from harness.network import accepts
from harness.own_lab import W1, own_lab
from harness.pod_network import start_pair

# Each prints a line when it is on, and again after it has been reloaded for a line of input.
FIREWALLS = {
    "ufw": """
        cp /usr/share/ufw/iptables/*.rules /usr/share/ufw/ufw.conf /etc/ufw
        ufw allow 10250/tcp >&2; ufw --force enable >&2
        echo; read -r _; ufw reload >&2; echo; read -r _
    """,
    "firewalld": """
        policy=/usr/share/polkit-1/actions/org.fedoraproject.FirewallD1
        ln -sf $policy.server.policy.choice $policy.policy
        mkdir /run/dbus; dbus-daemon --system --nofork --nopidfile >&2 &
        firewall-offline-cmd --add-port=10250/tcp >&2
        until [ -S /run/dbus/system_bus_socket ]; do sleep 0.1; done
        firewalld --nofork --nopid >&2 &
        timeout 120 sh -c 'until firewall-cmd --state; do sleep 1; done' >&2
        echo; read -r _; firewall-cmd --reload >&2; echo; read -r _
    """,
    "iptables-legacy": """
        load() {
            printf '%s\\n' '*filter' ':INPUT DROP' ':FORWARD DROP' '-A INPUT -i lo -j ACCEPT' \\
                '-A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT' \\
                '-A INPUT -p tcp --dport 10250 -j ACCEPT' COMMIT | iptables-legacy-restore
        }
        load; echo; read -r _; load; echo; read -r _
    """,
}


@pytest.mark.parametrize("name", FIREWALLS)
def test_pods_work_behind_a_firewall_and_after_its_reload(name):
    with own_lab() as api:
        works = start_pair(api, W1, W1)
        across = start_pair(api.new_namespace(), W1, lab.MASTER)
        assert accepts(lab.ADDRESSES[W1], 10256)
        with start_on(W1, debian.command(FIREWALLS[name])) as firewall:
            for _ in range(2):
                assert firewall.stdout.readline()
                assert not accepts(lab.ADDRESSES[W1], 10256)
                works()
                across()
                firewall.stdin.write(b"\n")


def start_on(machine, command):
    return subprocess.Popen(
        [*lab.enter(machine), *command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
    )


def test_jumbo_frames():
    with own_lab(network="mtu 9001") as api:
        works = start_pair(api, lab.MASTER, W1)
        works()
        assert api.exec("client", "cat /sys/class/net/eth0/mtu") == "8951\n"
        # The downloads have sent full packets through the tunnel.
        for node in (lab.MASTER, W1):
            assert lab.on(node, "nstat -asz IpFragCreates | awk '/Frag/ {print $2}'") == "0\n"
