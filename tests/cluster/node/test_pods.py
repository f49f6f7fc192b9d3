"""Pods through the API: updates, status, generations, deletion and streams."""

import itertools

from harness import condition, conformance, container, eventually, lab, pod


def wait_observed(api, generation):
    found = api.pods.wait("p", lambda p: p["status"]["observedGeneration"] == generation)
    assert found["metadata"]["generation"] == generation
    for type in ("PodScheduled", "PodReadyToStartContainers", "Initialized", "ContainersReady", "Ready"):
        assert condition(found, type)["observedGeneration"] == generation, type


@conformance(
    "Pods should be submitted and removed",
    "Pods should be updated",
    "custom-set generation on new pods and graceful delete",
    "with matching resource requests and limits for memory and cpu",
)
def test_submit_update_and_remove(api):
    watch, amounts = api.pods.watch(), {"cpu": "100m", "memory": "100Mi"}
    main = container(resources={"requests": amounts, "limits": amounts})
    started = api.start(pod("p", main, metadata={"labels": {"step": "1"}, "generation": 100}))
    assert (started["metadata"]["generation"], started["status"]["qosClass"]) == (1, "Guaranteed")
    assert next(watch)[0] == "ADDED"
    assert api.pods.names(labelSelector="step=1") == ["p"]
    api.pods.update("p", lambda body: body["metadata"]["labels"].update(step="2"))
    assert api.pods.names(labelSelector="step=2") == ["p"]
    assert api.pods.delete("p", gracePeriodSeconds=30)["metadata"]["generation"] == 2
    assert next(body for kind, body in watch if kind == "DELETED")["metadata"]["deletionTimestamp"]
    assert api.pods.names(labelSelector="step=2") == []


@conformance("Pods should delete a collection of pods")
def test_delete_collection(api):
    for name in "abc":
        api.pods.create(pod(name, metadata={"labels": {"doomed": str(name != "c")}}))
    assert api.pods.names(labelSelector="doomed=True") == ["a", "b"]
    api.pods.delete_collection(labelSelector="doomed=True")
    eventually(lambda: api.pods.names() == ["c"])


@conformance("Pods should patch a pod status", "the lifecycle of Pods and PodStatus")
def test_status_writes(api):
    api.start(pod("p", restartPolicy="OnFailure"))
    patch = {
        "metadata": {"labels": {"a": "b"}},
        "spec": {"containers": [{"name": "main", "image": "busybox:2"}]},
    }
    assert api.pods.patch("p", patch, "strategic")["metadata"]["labels"]["a"] == "b"
    api.pods.wait("p", lambda p: p["status"]["containerStatuses"][0]["restartCount"] == 1)
    status = api.pods.patch("p/status", {"status": {"reason": "Test", "message": "patched"}})["status"]
    assert (status["reason"], status["message"]) == ("Test", "patched")
    replaced = api.pods.update("p/status", lambda body: condition(body, "Ready").update(status="False"))
    assert condition(replaced, "Ready")["status"] == "False"
    # The node owns this condition and restores it.
    addresses = api.pods.wait_condition("p", "Ready")["status"]["podIPs"]
    api.pods.patch("p/status", {"status": {"podIP": "192.0.2.1", "podIPs": [{"ip": "192.0.2.1"}]}})
    api.pods.wait("p", lambda p: p["status"]["podIPs"] == addresses)
    api.pods.delete_collection(labelSelector="a=b")
    api.pods.wait_gone("p")


@conformance(
    "pod generation should start at 1 and increment per update",
    "issue 500 podspec updates",
    "Pods should allow activeDeadlineSeconds to be updated",
)
def test_generations(api):
    tolerations = api.start(pod("p", initContainers=[container("true", "init")]))["spec"]["tolerations"]
    for generation, patch in [
        (1, {}),
        (1, {"metadata": {"annotations": {"a": "b"}, "generation": 7}}),
        (2, {"spec": {"tolerations": [*tolerations, {"key": "a", "operator": "Exists"}]}}),
        (3, {"spec": {"containers": [{"name": "main", "image": "busybox:2"}]}}),
        (4, {"spec": {"initContainers": [{"name": "init", "image": "busybox:2"}]}}),
    ]:
        api.pods.patch("p", patch, "strategic")
        wait_observed(api, generation)
    for generation in range(5, 501):
        api.pods.patch("p", {"spec": {"activeDeadlineSeconds": 5000 - generation}})
    wait_observed(api, 500)
    api.pods.patch("p", {"spec": {"activeDeadlineSeconds": 1}})
    assert (
        api.pods.wait("p", lambda p: p["status"]["phase"] == "Failed")["status"]["reason"]
        == "DeadlineExceeded"
    )


def test_a_pod_that_is_stopped_early_never_succeeds(api):
    """Both containers exit with 0 while a hook still runs."""
    script = "trap 'exit 0' TERM; until test -e /shared/go; do sleep 0.1; done"
    hooks = {"a": {"exec": {"command": ["touch", "/shared/go"]}}, "b": {"sleep": {"seconds": 3}}}
    mounts = [{"name": "shared", "mountPath": "/shared"}]
    both = [
        container(script, name, lifecycle={"preStop": hook}, volumeMounts=mounts)
        for name, hook in hooks.items()
    ]
    volumes = [{"name": "shared", "emptyDir": {}}]
    api.start(pod("p", *both, restartPolicy="Never", terminationGracePeriodSeconds=60, volumes=volumes))
    watch = api.pods.watch()
    api.pods.patch("p", {"spec": {"activeDeadlineSeconds": 1}})
    first = next(seen["status"] for _, seen in watch if seen["status"]["phase"] != "Running")
    assert (first["phase"], first.get("reason")) == ("Failed", "DeadlineExceeded")


@conformance(
    "should print the output to logs",
    "remote command execution over websockets",
    "retrieving logs from the container over websockets",
)
def test_logs_and_exec_over_websockets(api):
    def messages(path, protocol, **params):
        return list(itertools.takewhile(bool, api.websocket(api.pods.path(path), [protocol], **params)))

    api.start(pod("p", container("echo out; echo err >&2; sleep 3600")))
    eventually(lambda: sorted(api.logs("p").split()) == ["err", "out"])
    assert b"".join(messages("p/log", "binary.k8s.io")).decode() == api.logs("p")
    frames = messages("p/exec", "channel.k8s.io", command=["echo", "hello"], stdout=1, stderr=1)
    assert [frame for frame in frames if frame[1:]] == [b"\x01hello\n"]


@conformance("will start an ephemeral container", "should update the ephemeral containers")
def test_ephemeral_containers(api):
    first, second = (container(f"echo {name}; sleep 3600", name, stdin=True, tty=True) for name in "ab")
    api.start(pod("p"))
    api.pods.patch("p/ephemeralcontainers", {"spec": {"ephemeralContainers": [first]}}, "strategic")
    api.pods.wait("p", lambda p: p["status"]["ephemeralContainerStatuses"][0]["state"]["running"])
    assert api.exec("p", "echo inside", container="a") == "inside\n"
    assert len(api.pods.get("p/ephemeralcontainers")["spec"]["ephemeralContainers"]) == 1
    api.pods.update("p/ephemeralcontainers", lambda body: body["spec"]["ephemeralContainers"].append(second))
    eventually(lambda: api.logs("p", container="b").strip() == "b")
    assert len(api.pods.get("p")["spec"]["ephemeralContainers"]) == 2
    wait_observed(api, 3)


def test_mirror_pod_without_a_manifest_is_removed_and_never_started(api):
    watch = api.pods.watch()
    mirror = {"annotations": {"kubernetes.io/config.mirror": "0123"}}
    api.pods.create(pod("p", metadata=mirror, nodeName=lab.WORKERS[0]))
    assert "containerStatuses" not in next(body for kind, body in watch if kind == "DELETED")["status"]
    assert api.events.list() == []
