"""The demo from the files of `make dist` or `cargo install`, on a machine that has no checkout."""

import os
import shutil
from pathlib import Path

import pytest

from harness import lab

# What the script writes to system directories is gone afterwards.
MACHINE = """
ip link set lo up; ip link add eth0 type veth peer name switch; ip link set switch up; ip link set eth0 up
ip address add 192.168.1.10/24 dev eth0; ip route add default via 192.168.1.1
cd {scratch}; cp -r {dist} dist
for place in usr etc var/lib; do
    mkdir -p $place work/$place
    mount -t overlay overlay -o lowerdir=/$place,upperdir=$PWD/$place,workdir=$PWD/work/$place /$place
done
for place in run var/log var/lib/kijabi; do mkdir -p own/$place /$place; mount --bind own/$place /$place; done
for place in {checkout} {build}; do mount -t tmpfs none $place; done
trap 'kijabi reset --force; test ! -e /var/lib/kijabi/machine.yaml' EXIT
"""
INSTALL = {
    "deb": (
        "/usr",
        "dpkg -i --force-depends --path-include='*' dist/kijabi_*.deb; kijabi init --node-name m1",
    ),
    "archive": ("/usr/local", "sh dist/install.sh dist/kijabi-*.tar.gz init --node-name m1"),
    "cargo": (
        "/usr/local",
        "install dist/bin/kijabi /usr/local/bin/; kijabi init --node-name m1\n"
        "install -D -t /usr/local/share/doc/kijabi/examples echo-hname.yaml",
    ),
}
DEMO = """
export KUBECONFIG=/etc/kubernetes/admin.conf
kijabi demo-image
kubectl apply -f {prefix}/share/doc/kijabi/examples/echo-hname.yaml
kubectl rollout status deployment echo-hname --timeout=3m
for address in $(kubectl get pods -o 'jsonpath={{..podIP}}'); do
    echo "answer: $(curl -sSm10 --retry 10 --retry-connrefused $address)"
done
"""


@pytest.mark.parametrize("form", INSTALL)
def test_the_demo(form, tmp_path):
    prefix, install = INSTALL[form]
    variable = "KIJABI_CARGO_ROOT" if form == "cargo" else "KIJABI_DIST"
    if variable not in os.environ:
        pytest.skip(f"{variable} does not name the files")
    shutil.copy(lab.ROOT / "examples/echo-hname.yaml", tmp_path)
    build = Path(os.environ["KIJABI_BINARY"]).parent
    machine = MACHINE.format(scratch=tmp_path, dist=os.environ[variable], checkout=lab.ROOT, build=build)
    script = machine + install + DEMO.format(prefix=prefix)
    environment = ["env", "-i", f"HOME={tmp_path}", "PATH=/usr/local/bin:/usr/sbin:/usr/bin"]
    output = lab.run(*environment, "unshare", "--net", "--mount", "sh", "-ec", script, timeout=900)
    assert len({line for line in output.splitlines() if line.startswith("answer: echo-hname-")}) == 3, output
