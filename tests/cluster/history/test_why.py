"""`kijabi why` and `trace`: on simulated nodes without a history, and with real containers."""

import pytest

from harness import container, eventually, pod
from harness.commands import has, pki_of, says
from harness.objects import named
from harness.pods import IDLE, container_status
from harness.storage import claim, mounting, persistent_volume
from harness.workloads import GATED, NOWHERE, job, name_of, wait_pods, workload

from .scene import Scene

NODES, FLAGS = 4, ["--history-retention=0"]


def test_each_node_says_why_it_refuses(hollow, sh):
    sh("kubectl label node hollow-0 hollow-1 hollow-2 disk=ssd")
    sh("kubectl cordon hollow-0")
    sh("kubectl taint node hollow-1 team=a:NoSchedule")
    large = container(resources={"requests": {"cpu": "1000"}})
    hollow.pods.create(pod("large", large, nodeSelector={"disk": "ssd"}))
    refusals = [
        "hollow-0: is cordoned",
        "hollow-1: has taint team=a:NoSchedule",
        "hollow-2: has ",
        "cpu free, the pod requests 1k",
        "hollow-3: lacks label disk=ssd",
    ]
    says(sh, "pod/large", "has no node", "0/4 nodes are available", *refusals)

    sh("kubectl create rolebinding viewer --clusterrole=view --user=viewer")
    says(sh.as_user("viewer", pki_of(hollow)), "pod/large", "Insufficient cpu", "refusal is not known")
    hollow.pods.create(pod("gated", schedulingGates=[{"name": "example.com/wait"}]))
    says(sh, "pod/gated", "scheduling gate example.com/wait")
    hollow.pods.create(pod("foreign", schedulerName="other"))
    says(sh, "pod/foreign", "scheduler other")


def test_workloads(hollow, sh):
    hollow.statefulsets.create(workload("db", GATED, replicas=2))
    says(sh, "sts/db", "0 of 2 pods ready", "pod/db-0", "readiness gate example.com/healthy")
    hollow.daemonsets.create(workload("agent", NOWHERE))
    says(sh, "ds/agent", "no node matches", "example.com/missing=label")
    hollow.jobs.create(job("batch", pod=NOWHERE))
    says(sh, "job/batch", "is waiting", "has no node", "lacks label example.com/missing=label")
    hollow.resourcequotas.create(named("few", spec={"hard": {"pods": "3"}}))
    hollow.resourcequotas.wait("few", lambda quota: quota["status"]["used"]["pods"] == "2")
    hollow.deployments.create(workload("web", replicas=2))
    says(sh, "deploy/web", "exceeded quota: few", "quota few: 3 of 3 pods used")
    hollow.statefulsets.create(workload("late", replicas=1))
    says(sh, "sts/late", "exceeded quota: few")
    sh("kubectl scale deploy/web --replicas=1")
    says(sh, "deploy/web", "has 1 of 1 pods ready")
    assert sh.json("kijabi why deploy/web")["healthy"] and not sh.json("kijabi why sts/db")["healthy"]


def test_services(hollow, sh):
    main = container(ports=[{"name": "http", "containerPort": 8080}])
    hollow.start(pod("web", main, metadata={"labels": {"app": "web"}}))
    for name, app, port in [("typo", "wbe", 8080), ("name", "web", "www"), ("number", "web", 80)]:
        ports = [{"port": 80, "targetPort": port}]
        hollow.services.create(named(name, spec={"selector": {"app": app}, "ports": ports}))
    says(sh, "svc/typo", "has no endpoints", "selector app=wbe matches no", "with app=web: web")
    says(sh, "svc/name", 'target port "www", which no pod declares')
    says(sh, "svc/number", "1 of 1 pods ready", "is 8080 meant?")
    hollow.services.create(named("manual", spec={"ports": [{"port": 80}]}))
    says(sh, "svc/manual", "no selector")


def test_what_has_no_rule_is_not_called_healthy(hollow, sh):
    sh("kubectl create cronjob web --image=web:1 --schedule=@yearly")
    sh("kubectl create service externalname web --external-name=db.invalid")
    for subject in ("cronjob/web", "svc/web", "sa/default"):
        answer = sh.json(f"kijabi why {subject}")
        assert answer["healthy"] is None and "not examined" in str(answer)
    sh("kubectl cordon hollow-0")
    says(sh, "node/hollow-0", "is cordoned")
    assert [sh.json(f"kijabi why node/hollow-{n}")["healthy"] for n in (0, 3)] == [False, True]


def test_a_service_behind_a_network_policy(hollow, sh):
    main = container(
        readinessProbe={"tcpSocket": {"port": 8080}}, ports=[{"name": "http", "containerPort": 8080}]
    )
    hollow.start(pod("web", main, metadata={"labels": {"app": "web"}}))
    sh("kubectl expose pod web --port=80 --target-port=8080")
    hollow.networkpolicies.create(named("gate", spec={"podSelector": {}}))
    says(sh, "svc/web", "NetworkPolicy gate", "no rule opens their port 8080")
    for rule, healthy in [
        ({"ports": [{"port": 80}]}, False),
        ({"ports": [{"port": 8080, "protocol": "UDP"}]}, False),
        ({"ports": [{"port": "http"}]}, True),
        ({"ports": [{"port": 8000, "endPort": 9000}]}, True),
        ({"from": [{"podSelector": {}}]}, None),
    ]:
        hollow.networkpolicies.patch("gate", {"spec": {"ingress": [rule]}})
        assert sh.json("kijabi why svc/web")["healthy"] is healthy, rule


def test_a_stateful_set_that_stays_stuck_after_its_repair(hollow, sh):
    hollow.statefulsets.create(workload("db", NOWHERE, replicas=1))
    assert "kubectl delete" not in says(sh, "sts/db", "has no node")
    hollow.statefulsets.patch("db", {"spec": {"template": {"spec": {"nodeSelector": None}}}})
    advice = f"kubectl delete pod/db-0 -n {hollow.namespace}"
    says(sh, "sts/db", advice)
    sh(advice)
    says(sh, "sts/db", "1 of 1 pods ready")


def test_claims(hollow, sh):
    hollow.persistentvolumeclaims.create(claim("fast", storageClassName="fast"))
    hollow.pods.create(mounting("user", {"a": "fast", "b": "absent"}))
    says(
        sh, "pod/user", "claim fast is not bound", "StorageClass fast does not exist", "claim absent does not"
    )
    hollow.persistentvolumes.create(persistent_volume("small", "1Mi", hostPath={"path": "/nowhere"}))
    hollow.persistentvolumeclaims.create(claim("static", storageClassName=""))
    says(sh, "pvc/static", "is not bound", "volume small has only 1Mi")
    late = named("late", provisioner="example.com/disk", volumeBindingMode="WaitForFirstConsumer")
    hollow.storageclasses.create(late)
    hollow.persistentvolumeclaims.create(claim("unused", storageClassName="late"))
    says(sh, "pvc/unused", "no pod uses it")


def test_without_a_history_trace_works_and_the_others_say_so(hollow, sh):
    hollow.start(pod("web"))
    has(sh("kijabi trace pod/web"), "created", "assigned to node", "started", "ready", "serves no history")
    for command in ("history", "blame pod/web", "undo pod/web", "at 1m -- true"):
        has(sh.fails(f"kijabi {command}"), "serves no history")


def test_real_containers(api, sh):
    hungry = container("sleep 1; exec tail /dev/zero", resources={"limits": {"memory": "16Mi"}})
    unready = container(
        readinessProbe={"exec": {"command": ["sh", "-c", "echo cold; false"]}, "timeoutSeconds": 30}
    )
    for manifest in [
        pod("crashing", container(r"printf 'no \033[2Jdatabase\n'; exit 3")),
        pod("hungry", hungry),
        pod("unready", unready),
        pod("unpulled", container(image="busybox:absent")),
        mounting("unmounted", {"tls": {"secret": {"secretName": "certificate"}}}),
    ]:
        api.pods.create(manifest)
    says(sh, "pod/unmounted", "Secret certificate does not exist; needed for volume tls")
    says(sh, "pod/unpulled", "cannot get image busybox:absent", "not found")
    says(sh, "pod/unready", "readiness probe has not succeeded", "cold")
    says(sh, "pod/crashing", "exited with code 3", r"log: no \u001b[2Jdatabase")
    says(sh, "pod/hungry", "ran out of memory", "its memory limit is 16Mi")
    api.start(
        pod("cached", container(imagePullPolicy="Never"), nodeName=api.pods.get("hungry")["spec"]["nodeName"])
    )
    eventually(lambda: has(sh("kubectl events --for=pod/cached"), "already present"))
    assert "pull" not in [step["stage"] for step in sh.json("kijabi trace pod/cached")["steps"]]


def test_a_sidecar_a_panic_and_an_edited_config_map(api, sh):
    api.jobs.create(job("load", pod={"containers": [container("true"), container(name="proxy")]}))
    api.configmaps.create(named("settings", data={"MODE": "good"}))
    main = container(
        "echo access denied; echo panic: $MODE; seq 9; exit 2",
        envFrom=[{"configMapRef": {"name": "settings"}}],
    )
    api.deployments.create(workload("web", {"containers": [main]}, replicas=1))
    api.configmaps.patch("settings", {"data": {"MODE": "bad"}})
    says(
        sh,
        "deploy/web",
        "log: access denied",
        "log: panic: ",
        "log: 9",
        "kijabi undo configmap/settings",
        "good → bad",
    )
    says(sh, "job/load", "main has completed, but proxy still runs")


def test_a_job_that_lost_its_pod_and_a_claim_that_gets_no_volume(api, sh):
    api.jobs.create(job("migrate", container("exit 93"), {"restartPolicy": "OnFailure"}, backoffLimit=1))
    api.persistentvolumeclaims.create(claim("shared", accessModes=["ReadWriteMany"]))
    api.pods.create(mounting("web", {"data": "shared"}))
    eventually(lambda: "scheduler" not in says(sh, "pod/web", "claim shared is not bound"))
    says(sh, "job/migrate", "BackoffLimitExceeded", "deleted pod/migrate-", "code 93")


@pytest.mark.long
def test_crashes_before_an_undo_do_not_make_it_incomplete(api, sh):
    api.configmaps.create(named("settings", data={"MODE": "good"}))
    main = container("[ $MODE = good ] && sleep 1d", envFrom=[{"configMapRef": {"name": "settings"}}])
    Scene(api, sh).deploy(main).ready()
    api.configmaps.patch("settings", {"data": {"MODE": "bad"}})
    api.pods.delete_collection()
    wait_pods(api, "web", 1, lambda it: it["status"]["containerStatuses"][0]["restartCount"] > 1)
    sh("kijabi undo cm/settings -y")
    assert api.deployments.get("web")["status"]["readyReplicas"] == 1


def test_a_trace_from_the_request_to_the_end(api, sh):
    probe = {"exec": {"command": ["test", "!", "-e", "/sick"]}, "periodSeconds": 1, "failureThreshold": 1}
    main = container(IDLE, livenessProbe=probe | {"timeoutSeconds": 20}, imagePullPolicy="Always")
    api.deployments.create(workload("web", {"containers": [main]}, replicas=0))
    sh("kubectl scale deploy/web --replicas=1")
    name = name_of(wait_pods(api, "web", 1)[0])
    api.exec(name, "touch /sick")
    api.pods.wait(name, lambda it: container_status(it)["restartCount"] and container_status(it)["ready"])
    api.pods.delete(name)
    api.pods.wait_gone(name)

    start = ["deployment/web updated by kubernetes-admin: spec.replicas: 0 → 1", "created the pod"]
    start += ["assigned to node", "Pulling image", "container main started", "ready"]
    end = ["(restart 1): it failed liveness probe", "deletion requested by kubernetes-admin", "removed by"]
    print(has(sh(f"kijabi trace pod/{name}"), ": deleted; it took", *start, *end))
    steps = sh.json(f"kijabi trace pod/{name}")["steps"]
    stages = "request controller scheduler node pull start ready restart end".split()
    assert [it for it in dict.fromkeys(step["stage"] for step in steps) if it in stages] == stages
    has(
        sh("kijabi trace deploy/web"),
        f"pod/{name}: deletion requested by kubernetes-admin",
        "created the pod",
    )
