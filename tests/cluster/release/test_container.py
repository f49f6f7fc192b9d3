"""The image of a whole cluster with podman, on this machine's kernel. `vm/` has Docker and cgroup v2."""

from harness import debian
from harness.container import walk_through
from harness.machines import Lan
from harness.wait import TIMEOUT
from life.packaged import Debian


def test_with_podman(dist, tmp_path):
    (tmp_path / "files").mkdir()
    debian.download(["podman", "netavark"], tmp_path / "files")
    for image in dist.glob("*.cluster.tar"):
        (tmp_path / "files" / image.name).symlink_to(image)
    with Lan() as lan:
        machine = Debian(lan, "host", None, tmp_path / "files")
        machine.paste("dpkg --unpack *.deb; rm *.deb")
        try:
            walk_through(machine.paste, "podman", TIMEOUT)
        finally:
            print(machine.attempt("podman logs --tail 40 kijabi")[1])
