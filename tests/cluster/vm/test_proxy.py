"""Session affinity on Debian's kernel: maps that packets change have behaved differently over time."""

from network.test_balancing import (  # noqa: F401
    backends,
    test_clients_keep_their_endpoints_while_others_come_and_go,
    test_each_service_has_its_own_affinity_and_timeout,
)
