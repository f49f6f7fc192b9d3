"""examples/pipeline/deploy.sh, with skopeo and the lab's registry."""

from harness import IMAGE, eventually, images, lab
from harness.commands import Shell
from harness.workloads import is_ready, workload

SCRIPT = lab.ROOT / "examples/pipeline/deploy.sh"


def test_a_good_image_is_rolled_out_and_a_bad_one_undone(api, tmp_path):
    shell = Shell(api.kubeconfig, tmp_path)
    settings = tmp_path / ".config/containers/registries.conf"
    settings.parent.mkdir(parents=True)
    settings.write_text(f'[[registry]]\nlocation = "{images.REGISTRY}"\ninsecure = true\n')
    image = f"{images.REGISTRY}/{api.namespace}/web:latest"

    def deploy(files, container="main", **variables):
        (tmp_path / "an image.tar").write_bytes(images.archive("web:built", files))
        command = f"'{SCRIPT}' '{tmp_path}/an image.tar' {image} web {container}"
        return shell.run(command, NAMESPACE=api.namespace, **variables)

    def only_pod():
        def check():
            pods = [it for it in api.pods.list() if "deletionTimestamp" not in it["metadata"]]
            return len(pods) == 1 and is_ready(pods[0]) and pods[0]["metadata"]["name"]

        return eventually(check)

    manifest = workload("web")
    probe = {"exec": {"command": ["test", "!", "-e", "/broken"]}, "periodSeconds": 1, "timeoutSeconds": 30}
    manifest["spec"]["template"]["spec"]["containers"][0] |= {"image": IMAGE, "readinessProbe": probe}
    api.deployments.create(manifest)
    only_pod()

    done = deploy({"version": b"good"})
    assert done.returncode == 0, done.stderr
    good, template = only_pod(), api.deployments.get("web")["spec"]["template"]
    assert api.exec(good, "cat /version") == "good"

    # The same tag again: the rollback must not get the new image through it.
    done = deploy({"version": b"bad", "broken": b""}, ROLLOUT_TIMEOUT="3s")
    assert done.returncode == 1 and "going back to revision 2" in done.stderr, done.stderr
    assert api.deployments.get("web")["spec"]["template"] == template
    assert only_pod() == good

    assert deploy({"version": b"other"}, "no-such-container").returncode == 1
    assert api.deployments.get("web")["spec"]["template"] == template
    assert shell.run(f"'{SCRIPT}' image.tar {images.REGISTRY}/untagged web main").returncode == 2
