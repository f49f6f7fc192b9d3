"""An application of three Services whose database survives the restart of its node."""

from pathlib import Path

from harness import eventually, lab, serial
from harness.network import image


@serial
def test_posts_survive_a_restart_of_the_database_node(api, kubectl):
    image("socat"), image("redis-server", "redis-cli", "redis-benchmark")
    kubectl(f"apply -f {Path(__file__).with_name('blog.yaml')}")
    node = api.pods.wait_condition("database-0", "Ready")["spec"]["nodeName"]
    port = api.services.get("frontend")["spec"]["ports"][0]["nodePort"]

    def posts(options=""):
        return lab.on("lan", f"curl -sSfm3 {options} {lab.ADDRESSES[node]}:{port}/cgi-bin/posts").split()

    # A request that timed out may have been stored all the same.
    eventually(lambda: posts("-d first"))
    lab.control("halt", node)
    lab.on(node, "nft flush ruleset")
    lab.control("start", node)
    assert set(eventually(posts)) == {"first"}
    assert eventually(lambda: posts("-d second"))[-1] == "second"
    api.pods.wait("database-0", lambda it: it["status"]["containerStatuses"][0]["restartCount"] >= 1)
