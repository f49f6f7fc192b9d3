"""Images whose manifest lies."""

import pytest

from harness import container, images, lab, pod
from harness.pods import container_status


@pytest.mark.parametrize("size", [100, 1 << 40])
def test_layer_of_another_size_is_not_pulled(api, size):
    images.push(f"{api.namespace}:true", {"unique": api.namespace.encode() * 10_000})
    url = f"http://{images.REGISTRY}/v2/library/{api.namespace}/manifests"
    headers = dict.fromkeys(["Accept", "Content-Type"], f"{images.OCI}.manifest.v1+json")
    manifest = images._call("GET", f"{url}/true", headers=headers).json()
    manifest["layers"][-1]["size"] = size
    images._call("PUT", f"{url}/false", json=manifest, headers=headers)
    api.pods.create(pod("liar", container(image=f"{api.namespace}:false"), nodeName=lab.WORKERS[0]))
    api.pods.wait("liar", lambda p: container_status(p)["state"]["waiting"]["reason"] == "ImagePullBackOff")
    assert api.run(pod("neighbour", container("echo alive"), nodeName=lab.WORKERS[0])) == "alive\n"
