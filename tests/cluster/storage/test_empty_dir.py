"""emptyDir volumes, and pods that try to get out of a volume."""

import pytest

from harness import ApiError, conformance, container
from harness.storage import mounting

MODES = ["644", "666", "777"]


@conformance(
    *(
        f"should support ({user},0{mode},{medium})"
        for user in ("root", "non-root")
        for mode in MODES
        for medium in ("default", "tmpfs")
    ),
    "volume on default medium should have the correct mode",
    "volume on tmpfs should have the correct mode",
)
@pytest.mark.parametrize("user", [0, 1001])
def test_modes_and_media(api, user):
    volumes = {"disk": {"emptyDir": {}}, "memory": {"emptyDir": {"medium": "Memory"}}}
    api.start(mounting("writer", volumes, securityContext={"runAsUser": user}))
    assert api.exec("writer", "stat -c %a disk memory; stat -fc %T memory").split() == [
        "777",
        "1777",
        "tmpfs",
    ]
    for volume in volumes:
        for mode in MODES:
            script = (
                f"cd {volume}; echo text >{mode}; chmod {mode} {mode}; stat -c '%a %u' {mode}; cat {mode}"
            )
            assert api.exec("writer", script) == f"{mode} {user}\ntext\n"


@conformance("pod should support shared volumes between containers")
def test_containers_share_a_volume(api):
    both = mounting(
        "both", {"shared": {"emptyDir": {}}}, "until [ -s shared/file ]; do sleep 0.1; done; cat shared/file"
    )
    both["spec"]["containers"].append(
        container("echo hello >/out/file", "writer", volumeMounts=[{"name": "shared", "mountPath": "/out"}])
    )
    assert api.run(both) == "hello\n"


def test_a_memory_volume_cannot_be_overfilled(api):
    volumes = {"small": {"emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}}}
    assert "No space left" in api.run(
        mounting("filler", volumes, "dd if=/dev/zero of=small/f bs=1M count=8; rm small/f")
    )


@pytest.mark.parametrize("target", ["/run", "../../../.."])
def test_a_symlink_does_not_lead_to_the_node_or_to_other_pods(api, target):
    thief = mounting("thief", {"data": {"emptyDir": {}}})
    [mount] = thief["spec"]["containers"][0]["volumeMounts"]
    thief["spec"]["initContainers"] = [
        container(f"ln -s {target} /data/out", "link", volumeMounts=[dict(mount)])
    ]
    mount["subPath"] = target
    with pytest.raises(ApiError, match="422"):
        api.pods.create(thief)
    mount["subPath"] = "out"
    api.pods.create(thief)
    api.pods.wait(
        "thief",
        lambda it: "subpath" in it["status"]["containerStatuses"][0]["state"]["waiting"]["message"].lower(),
    )
