"""Images whose manifest lies."""

import pytest

from harness import container, images, lab, pod
from harness.pods import container_status
from harness.storage import wait_event


@pytest.mark.parametrize("size, error", [(100, "failed size validation"), (1 << 40, "unexpected EOF")])
def test_layer_of_another_size_is_not_pulled(api, size, error):
    images.push(f"{api.namespace}:true", {"unique": api.namespace.encode() * 10_000})
    url = f"http://{images.REGISTRY}/v2/library/{api.namespace}/manifests"
    headers = dict.fromkeys(["Accept", "Content-Type"], f"{images.OCI}.manifest.v1+json")
    manifest = images._call("GET", f"{url}/true", headers=headers).json()
    manifest["layers"][-1]["size"] = size
    images._call("PUT", f"{url}/false", json=manifest, headers=headers)
    api.pods.create(pod("liar", container(image=f"{api.namespace}:false"), nodeName=lab.WORKERS[0]))
    api.pods.wait("liar", lambda p: container_status(p)["state"]["waiting"]["reason"] == "ImagePullBackOff")
    wait_event(api, error)
    honest = container("wc -c </unique", image=f"{api.namespace}:true")
    assert int(api.run(pod("honest", honest, nodeName=lab.WORKERS[0]))) == len(api.namespace) * 10_000


def test_a_pull_is_reported_with_its_digest_or_its_error(api):
    images.push("pulled:1", Labels={"name": "pulled"})
    api.pods.create(pod("missing", container(image="pulled:none")))
    for name, image in [("short", "pulled:1"), ("direct", f"{images.REGISTRY}/library/pulled:1")]:
        started = api.start(pod(name, container(image=image, imagePullPolicy="Always")))
        assert "library/pulled@sha256:" in container_status(started)["imageID"]
        wait_event(api, f'Successfully pulled image "{image}" in ')
    wait_event(api, 'Failed to pull image "pulled:none": rpc error: code = NotFound')
    wait_event(api, 'Back-off pulling image "pulled:none"')
