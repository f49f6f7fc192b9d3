"""The pod network over the kernel's WireGuard device, in a lab inside the guest."""

import pytest

from harness import lab
from harness.own_lab import W1, own_lab
from network.test_wireguard import check_encryption, tunnel

# The one directory of the guest that is not an overlay, and so can hold the layers of others.
DISK = "/var/lib/kijabi"


@pytest.mark.timeout(1500)
def test_the_kernels_device_carries_no_clear_text(monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", DISK)
    with own_lab("--", "--pod-network-backend=wireguard", place=DISK) as api:
        check_encryption(api)
        assert tunnel(W1) in lab.on(W1, "ip link show type wireguard")
