"""Where Kijabi's agent differs from the recorded kubelet on purpose. differences.md has each reason."""

import re
from fnmatch import fnmatch

from .session import Answer

# The cases, the key of the answer, and what Kijabi shows there ("" for nothing), all with wildcards.
KNOWN = [
    ("resources-out-of-memory", "event.OOMKilled", "Container main ran out of memory and was killed"),
    ("nested-file", "*", "*"),
    ("volume-memory-exec", "main.log", "1\n"),
    ("volume-memory-exec", "main.state", "terminated Completed 0"),
    ("volume-memory-exec", "phase", "Succeeded"),
    ("volume-memory-exec", "*[yd]", "* PodCompleted"),
    ("image-settings", "main.log", "/var\nuid=7 gid=8 groups=8\n1 $(FROM_IMAGE)\n"),
    ("identity-configured-non-root", "main.log", "uid=7 gid=8 groups=8\n/\n"),
    # The recorded kubelet cannot pass on a binary value, which 1.33 and 1.37 do.
    ("env-secret-binary", "main.log", "A=a\ufffd\ufffdb\nB=a\ufffd\ufffdb\nHOME=*"),
    ("env-from-secret-binary", "main.log", "HOME=*\nbytes=a\ufffd\ufffdb\n"),
    ("env-*secret-binary", "main.state", "terminated Completed 0"),
    ("env-*secret-binary", "phase", "Succeeded"),
    ("env-*secret-binary", "*[yd]", "* PodCompleted"),
    ("env-*secret-binary", "PodReadyToStartContainers", "False"),
    ("env-*secret-binary", "event.Created", "Normal"),
    ("env-*secret-binary", "event.Started", "Normal"),
    ("env-*secret-binary", "event.Failed", ""),
    # Other words for the same thing.
    ("image-invalid", "*", '*image name "Not/Valid:1": invalid reference format'),
    ("*-never-[07]", "event.Killing", "Container main failed * probe"),
    ("delete-waiting", "*Ready", "False PodFailed"),
    ("volume-sub-path-outside", "*", '* subpath "s" not within volume path *'),
    ("volume-projected-absent-two", "event.FailedMount", '* : secret "absent" not found'),
    (
        "volume-host-fileorcreate-absent-file",
        "event.FailedMount",
        "*/absent/file: No such file or directory*",
    ),
    ("env-file-absent-key", "*", '* environment variable key "B" not found in file "env"'),
    ("*-absent-port", "event.Unhealthy", '* errored and resulted in unknown state: port "absent" is not *'),
    ("ready-grpc-refused", "event.Unhealthy", 'Readiness probe failed: failed to connect service "*'),
    ("ready-http-redirect-loop", "event.Unhealthy", "Readiness probe failed: *: stopped after 10 redirects"),
]
# By seed: after which disturbances, and what Kijabi shows.
UNDER_DISTURBANCE: dict[int, tuple[list[int], Answer]] = {
    # The kubelet runs a pruned container again.
    4: ([1, 2], {"a.done": "terminated ready=False restarts=0", "a/beside": "x"}),
    13: ([1, 2], {"a.init": "terminated ready=True restarts=0", "a/beside": "x"}),
    # It also evicted a pod that had not filled the disk.
    5: ([1], {"b": "Running", "b.main": "running ready=True restarts=0"}),
}


def settled(answer: Answer) -> Answer:
    """An answer without what depends on the moment at which it was taken."""
    answer = dict(answer)
    for key, text in list(answer.items()):
        if key.endswith(".state") and "CrashLoopBackOff" in text:
            name = key.removesuffix(".state")
            answer[name] = re.sub(r"restartCount=[1-9]\d*", "restartCount=some", answer[name])
        # On a busy machine the first try to set a volume up may time out, here as there.
        if key == "event.FailedMount":
            answer[key] = " | ".join(it for it in text.split(" | ") if "failed to sync" not in it)
        # The kubelet forgets the earlier runs of an ended pod when it removes their containers.
        if key.endswith(".lastState") and answer["phase"] in ("Succeeded", "Failed"):
            del answer[key]
    return answer


def differences(name: str, recorded: Answer, answer: Answer) -> list[str]:
    """What differs from the recording and is not known to."""
    recorded, answer, found = settled(recorded), settled(answer), []
    for key in sorted(recorded | answer):
        ours, theirs = answer.get(key, ""), recorded.get(key, "")
        known = (all(map(fnmatch, (name, key, ours), patterns)) for patterns in KNOWN)
        if ours != theirs and not any(known):
            found.append(f"{key}: {ours!r} instead of {theirs!r}")
    return found
