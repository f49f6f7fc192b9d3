"""Host names, /etc/hosts and /etc/resolv.conf."""

from ..case import SCRATCH, at, case

NAMES = "hostname; cat /etc/hosts"
ALIASES = [{"ip": "192.0.2.1", "hostnames": ["a", "b.example"]}, {"ip": "2001:db8::1", "hostnames": ["c"]}]

for name, fields in {
    "default": {},
    "own": {"hostname": "mine"},
    "subdomain": {"subdomain": "sub"},
    "both": {"hostname": "mine", "subdomain": "sub"},
    "fqdn": {"hostname": "mine", "subdomain": "sub", "setHostnameAsFQDN": True},
    "fqdn-no-subdomain": {"setHostnameAsFQDN": True},
    "fqdn-too-long": {"hostname": "h" * 40, "subdomain": "sub", "setHostnameAsFQDN": True},
    "with.dots": {},
    "long-" + "n" * 51 + "-cut": {},
    "override": {"hostnameOverride": "other.example"},
    "override-subdomain": {"hostnameOverride": "other", "hostname": "mine", "subdomain": "sub"},
    "aliases": {"hostAliases": ALIASES},
    "alias-no-names": {"hostAliases": [{"ip": "192.0.2.1"}]},
}.items():
    case(f"hosts-{name}", NAMES, **fields)
case("hosts-host-network", "cat /etc/hosts", hostNetwork=True, hostAliases=ALIASES)
case(
    "hosts-mounted-over",
    "stat -c %F /etc/hosts",
    volumes=[{"name": "v", "configMap": {"name": "settings"}}],
    volumeMounts=[at("/etc/hosts", subPath="color")],
)
case("hosts-etc-mounted", "ls /etc", **SCRATCH | {"volumeMounts": [at("/etc")]})

# The kubelet writes the options in the order of a Go map.
RESOLVER = "grep -v ^options /etc/resolv.conf; grep ^options /etc/resolv.conf | xargs -n1 | sort"
for policy in ("ClusterFirst", "ClusterFirstWithHostNet", "Default"):
    case(f"dns-{policy.lower()}", RESOLVER, dnsPolicy=policy)
    case(f"dns-{policy.lower()}-host", RESOLVER, dnsPolicy=policy, hostNetwork=True)
SERVERS = ["192.0.2.1", "192.0.2.2", "192.0.2.3"]
for name, policy, config in [
    ("none", "None", {"nameservers": SERVERS[:1]}),
    (
        "none-all",
        "None",
        {"nameservers": SERVERS, "searches": ["a.example."], "options": [{"name": "edns0"}]},
    ),
    ("ndots", "ClusterFirst", {"options": [{"name": "ndots", "value": "2"}, {"name": "rotate"}]}),
    ("empty-value", "ClusterFirst", {"options": [{"name": "rotate", "value": ""}]}),
    ("option-twice", "Default", {"options": [{"name": "timeout", "value": it} for it in "34"]}),
    ("duplicates", "ClusterFirst", {"nameservers": SERVERS[:1] * 2, "searches": ["a", "a", "cluster.local"]}),
    ("many-servers", "ClusterFirst", {"nameservers": SERVERS}),
    ("many-searches", "ClusterFirst", {"searches": [f"s{n}" for n in range(32)]}),
    ("dot-search", "ClusterFirst", {"searches": [".", "_a.example"]}),
]:
    case(f"dns-{name}", RESOLVER, dnsPolicy=policy, dnsConfig=config)
