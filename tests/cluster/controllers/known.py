"""Where Kijabi's controllers differ from the recorded ones on purpose. differences.md has each reason."""

import re
from collections.abc import Iterator
from fnmatch import fnmatch

from .view import View

# The scenarios and the key of the view, with wildcards; then a pattern in the recorded text, and what
# Kijabi may show in its place.
KNOWN = [
    # As in Kubernetes 1.36.
    ("job-suspended-*", "Job/app.status", "startTime=TIME ", ""),
    # As in Kubernetes 1.37.
    (
        "*",
        "PersistentVolumeClaim/*.Unused",
        "^$",
        "True NoPodsUsingPVC No pods are currently referencing this PVC",
    ),
    (
        "*",
        "PersistentVolumeClaim/*.Unused",
        "^$",
        "False PodUsingPVC A pod is currently referencing this PVC",
    ),
    (
        "*",
        "HorizontalPodAutoscaler/*.ScaledToZero",
        "^$",
        "False NotScaledToZero the HPA controller did not scale the workload to zero",
    ),
    (
        "statefulset-on-delete",
        "StatefulSet/app.status",
        "0 currentRevision=app-v1( .*readyReplicas=2)",
        r"0 currentReplicas=2 currentRevision=app-v2\1",
    ),
    # There the status is wrong, or stays as it was until something else changes.
    ("job-backoff-delays", "Job/app.status", "^", "active=1 "),
    ("job-index-waits-for-its-backoff", "Job/app.status", "^", "active=1 "),
    (
        "daemonset-tainted-later",
        "DaemonSet/app.status",
        "=2 desiredNumberScheduled=2 numberAvailable=1 numberMisscheduled=0 numberReady=1 (.*)=2",
        r"=1 desiredNumberScheduled=1 numberMisscheduled=1 numberReady=0 \1=1",
    ),
    (
        "daemonset-update-on-a-tainted-node-*",
        "DaemonSet/app.status",
        "=1 desiredNumberScheduled=1 numberAvailable=1 numberMisscheduled=0 numberReady=1 observed=true .*",
        "=0 desiredNumberScheduled=0 numberMisscheduled=1 numberReady=0 observed=true",
    ),
    ("deployment-history-limit", "Deployment/app.Progressing", "app-v3", "app-v1"),
    ("statefulset-revision-deleted", "StatefulSet/app.status", "Revision=app-v1", "Revision=app-v2"),
    # There a DaemonSet's unbound pod for a node that is gone or unfit stays until the set's next sync.
    *[
        (f"daemonset-{name}", *difference)
        for name, node in [("nodes-come-and-go", "b"), ("placement-negated", "a"), ("tainted-later", "b")]
        for difference in [
            (f"Pod/app-*@{node}", "; 1 x v1 Pending .*", ""),
            ("Event/app Normal SuccessfulDelete", "^$", "deleted pod: app-*"),
        ]
    ],
    (
        "daemonset-nodes-come-and-go",
        "DaemonSet/app.status",
        "=2 desiredNumberScheduled=2 (.* numberReady=1) numberUnavailable=1 (.*)=2",
        r"=1 desiredNumberScheduled=1 \1 \2=1",
    ),
    ("daemonset-placement-negated", "DaemonSet/app.status", "=2", "=1"),
    (
        "daemonset-tainted-later",
        "DaemonSet/app.status",
        "=2 desiredNumberScheduled=2 numberAvailable=1 .*",
        "=0 desiredNumberScheduled=0 numberMisscheduled=1 numberReady=0 observed=true",
    ),
    # There the claim comes back with the set's next sync.
    (
        "statefulset-claim-deleted-while-pending",
        "PersistentVolumeClaim/*.metadata",
        "^$",
        "labels={app:app} finalizer=pvc-protection",
    ),
    # The controller names a Job's pods.
    ("job-pods-refused", "Event/app Warning FailedCreate", '"app-"', '"app-*"'),
    # There pods stay ready on a node that itself reports a problem.
    ("node-becomes-*", "Pod/a.Ready", "True", "False"),
    # There the condition denies the pods that the deletion waits for.
    (
        "namespace-pods-first",
        "Namespace/NS.NamespaceContentRemaining",
        "False .*",
        "True SomeResourcesRemain Some resources are remaining: pods. has 1 resource instances",
    ),
    # A claim is kept for a pod that is wanted again.
    ("statefulset-claims-scaled-back-in-time", "PersistentVolumeClaim/*", " of=Pod/app-1", ""),
    ("statefulset-claims-policy-changed", "Event/app Normal SuccessfulUpdate", ".+", ""),
    ("statefulset-deleted-in-the-foreground", "ControllerRevision/*", ".+", ""),
    *[
        (
            name,
            "Event/app Warning FailedCreate",
            "^$",
            'create pod app-0 in statefulset app failed error: pods "app-0" already exists',
        )
        for name in ("statefulset-name-taken", "statefulset-releases")
    ],
]


def settled(key: str, text: str) -> str:
    """A text without what depends on timing or on the version."""
    # Which of these a rollout shows depends on the order in which two status writes arrive.
    if key.endswith(".Progressing"):
        text = re.sub(r'True (NewReplicaSetCreated|ReplicaSetUpdated) .*(".*").*', r"True towards \2", text)
    if key.startswith("HorizontalPodAutoscaler/"):
        text = re.sub(r",observedGeneration:\d+", "", text)
    # Later versions begin a StatefulSet's events with a capital.
    return text.lower() if key.startswith("Event/") else text


def differences(name: str, recorded: View, view: View) -> Iterator[tuple[str, str]]:
    """What differs from the recording and is not known to, by key."""
    for key in sorted(recorded | view):
        ours, theirs = settled(key, view.get(key, "")), settled(key, recorded.get(key, ""))
        known = (re.sub(*it[2:], theirs) for it in KNOWN if fnmatch(name, it[0]) and fnmatch(key, it[1]))
        if ours != theirs and ours not in known:
            yield key, f"{ours!r} instead of {theirs!r}"
