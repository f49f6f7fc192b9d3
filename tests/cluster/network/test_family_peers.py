"""What the other tests of IP families expect is what clients get from kube-proxy and from CoreDNS."""

import subprocess

import pytest

from harness import eventually, lab, serial
from harness.families import at, check_every_way, server, start
from harness.network import expose
from harness.own_lab import W1, own_lab, third_party
from harness.servers import Servers

pytestmark = [serial, pytest.mark.third_party, pytest.mark.timeout(900)]
COREFILE = (
    ".:1053 {{\nkubernetes cluster.local in-addr.arpa ip6.arpa {{\nkubeconfig {}\npods insecure\n}}\n}}\n"
)


@pytest.mark.parametrize("families", ["4,6", "6,4"])
def test_kube_proxy_and_coredns_agree(families):
    kube_proxy, coredns, off = (
        third_party("bin/kube-proxy"),
        third_party("bin/coredns"),
        "--disable=kube-proxy",
    )
    with own_lab("--families", families, "--join", off, "--", off) as api, Servers() as servers:
        master = api.nodes.get(lab.MASTER)["status"]["addresses"][0]["address"]
        for node in (lab.MASTER, W1):
            flags = f"""--kubeconfig={api.kubeconfig} --master=https://{at(master, 6443)} --hostname-override={node}
                --proxy-mode=nftables --conntrack-max-per-core=0 --oom-score-adj=0
                --healthz-bind-address= --metrics-bind-address="""
            servers.spawn(*lab.enter(node), kube_proxy, *flags.split(), stderr=subprocess.DEVNULL)
        servers.spawn(coredns, "-conf", servers.file("Corefile", COREFILE.format(api.kubeconfig)))
        ips = start(api, server("client", lab.MASTER, "client"), server("web", W1))
        addresses = check_every_way(api, ips, families)["clusterIPs"]
        assert all(
            it in lab.on(W1, "nft list ruleset | sed -n '/^table .* kube-proxy/,/^}/p'") for it in addresses
        )

        expose(api, "single")
        expose(api, "all", clusterIP="None", ipFamilyPolicy="PreferDualStack")
        expose(api, "first", clusterIP="None")
        dashed = [it.replace(".", "-").replace(":", "-") for it in ips["web"]]
        hosts = ["web", "single", "all", "first", "missing", *(f"{it}.all" for it in dashed)]
        names = [f"{it}.{api.namespace}.svc.cluster.local" for it in hosts]
        names += [f"{it}.default.pod.cluster.local" for it in dashed]
        queries = [f"{name} {kind}" for name in names for kind in ("A", "AAAA")]
        queries += [f"_http._tcp.{name} SRV" for name in names[:4]] + [
            f"-x {it}" for it in addresses + ips["web"]
        ]
        own = api.within("kube-system").services.get("kube-dns")["spec"]["clusterIP"]

        def answers(where):
            script = "dig {} +noall +comments +answer +additional +nottlid {} | grep -oE '^[^;].*|status: [A-Z]+' | sort"
            found = {it: lab.on(lab.MASTER, script.format(where, it)) for it in queries}
            # CoreDNS divides the weight of a lone SRV target by the number of its addresses.
            return {
                query: " ".join(it.split()).replace("SRV 0 50 ", "SRV 0 100 ") for query, it in found.items()
            }

        def agree():
            ours, theirs = answers(f"@{own}"), answers("@::1 -p 1053")
            assert [(it, ours[it], theirs[it]) for it in queries if ours[it] != theirs[it]] == []
            return any("AAAA" in it for it in ours.values())

        eventually(agree, timeout=60, pause=1)
