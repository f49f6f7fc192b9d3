"""The systemd unit of docs/guides/store.md, on a machine with the Debian package."""

import pytest

from harness import eventually
from harness.pages import inline
from life import long

pytestmark = [long, pytest.mark.timeout(900)]


def test_the_unit_takes_the_place_of_debians_etcd(debian):
    machine = debian("m1")
    machine.install_etcd()
    machine.set_up("true")
    kv = "kijabi kv --endpoints 127.0.0.1:4001"
    machine.paste(
        f"""printf 'ETCD_%s_CLIENT_URLS=http://127.0.0.1:4001\\n' LISTEN ADVERTISE >/etc/default/etcd
        install -d -o etcd /var/lib/etcd; systemctl unmask etcd; systemctl restart etcd
        {kv} put old 1"""
    )
    machine.paste(inline("from-etcd.md", "systemctl disable etcd"))
    eventually(lambda: machine.paste("systemctl is-active kijabi-store"))
    assert machine.paste(f"systemctl restart kijabi-store; {kv} get old").split() == ["old", "1"]
    assert machine.paste("stat -c %U /var/lib/etcd/default/member/identity").strip() == "etcd"
