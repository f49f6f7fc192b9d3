"""The pod network over the kernel's WireGuard device, in a lab inside the guest."""

import pytest

from harness import lab
from harness.own_lab import W1, own_lab
from network.test_wireguard import check_encryption, tunnel


@pytest.mark.timeout(1500)
def test_the_kernels_device_carries_no_clear_text():
    with own_lab("--", "--pod-network-backend=wireguard") as api:
        check_encryption(api)
        assert tunnel(W1) in lab.on(W1, "ip link show type wireguard")
