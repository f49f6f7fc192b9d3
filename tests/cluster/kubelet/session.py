"""Runs cases on a node and describes what a user sees of them, without what differs from run to run."""

import base64
import collections
import contextlib
import hashlib
import json
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from harness import IMAGE, Api, ApiError, images, lab
from harness.private_node import NAME, PrivateNode, empty_machine

from .case import Case, Json, Until, statuses

Answer = dict[str, str]

ANSWERS = Path(__file__).with_name("answers.jsonl")
NODE_IP = "192.168.77.1"
# Time for one pod to reach its state, and then for events and the last status to arrive.
PATIENCE, SETTLING, CATCHING_UP = 100, 2.5, 100
BYTES = base64.b64encode(b"a\xff\xfeb").decode()
OBJECTS = [
    ("configmaps", "settings", {"data": {"color": "red", "size": "$(color)"}}),
    ("configmaps", "other", {"data": {"color": "blue"}}),
    ("configmaps", "odd", {"data": {".dot": "1", "1st": "2", "a-b.c": "3", "empty": ""}}),
    ("configmaps", "binary", {"binaryData": {"bytes": BYTES}}),
    ("configmaps", "empty", {}),
    ("secrets", "login", {"stringData": {"user": "me", "password": "p w"}}),
    ("secrets", "binary", {"data": {"bytes": BYTES}}),
    ("secrets", "empty", {}),
    ("runtimeclasses", "unknown", {"handler": "unknown"}),
    ("services", "headless", {"spec": {"clusterIP": "None"}}),
    (
        "services",
        "my-db",
        {
            "spec": {
                "clusterIP": "10.96.0.77",
                "ports": [{"name": "a-b", "port": 53, "protocol": "UDP"}, {"name": "c", "port": 80}],
            }
        },
    ),
]
MASKS = [
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
    # The runtime's own words depend on its version.
    (
        r"(?s)(rpc error: |failed to (create containerd|generate (container|spec)|pull and unpack|reserve)).*",
        "RUNTIME",
    ),
    (r"(requested: \d+), used: \d+, capacity: \d+", r"\1"),
    (r"back-off \w+ restarting", "back-off restarting"),
]


@contextlib.contextmanager
def machine() -> Iterator[PrivateNode]:
    """An empty machine whose address, resolver and host files are the same everywhere."""
    with empty_machine() as node:
        link = f"ip link add lan type bridge; ip address add {NODE_IP}/24 dev lan; ip link set lan up"
        lab.run("sh", "-ec", f"{link}; ip route add default via 192.168.77.2 onlink dev lan")
        resolver = "nameserver 192.0.2.53\nsearch corp.example.\nsearch lan.example. .\noptions timeout:1\noptions edns0\n"
        for name, text in {"resolv.conf": resolver, "hosts": "127.0.0.1 localhost\n"}.items():
            (node.directory / name).write_text(text)
            lab.run(*node.enter, "mount", "--bind", node.directory / name, f"/etc/{name}")
        files = node.directory / "kubelet/corpus"
        script = "umask 022; mkdir -p $0/dir; cd $0; echo host | tee file >dir/file; ln -s dir link"
        lab.run("sh", "-ec", script, files)
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(files / "socket"))
        (files / "socket").chmod(0o755)
        yield node


@contextlib.contextmanager
def kijabi() -> Iterator["Session"]:
    with machine() as node:
        node.restart()
        yield Session(node.api, node.agent)


def load_images(agent: Path) -> None:
    settings = {"Entrypoint": ["echo", "entry"], "Cmd": ["cmd"], "WorkingDir": "/var", "User": "7:8"}
    images.load(agent, IMAGE)
    images.load(agent, "configured:1", Env=["PATH=/bin", "FROM_IMAGE=1", "BOTH=image"], **settings)
    images.load(agent, "named:1", User="nobody")
    images.load(agent, "openssl:1", images.program("openssl"))


def furnish(api: Api, namespace: str) -> Api:
    """Makes a namespace with the objects that the corpus refers to."""
    api = api.within(namespace)
    if namespace in api.namespaces.names():
        return api
    api.namespaces.create({"metadata": {"name": namespace}})
    # What controllers make, where there are any.
    made = [
        ("serviceaccounts", "default", {}),
        ("configmaps", "kube-root-ca.crt", {"data": {"ca.crt": "x"}}),
    ]
    for resource, name, fields in OBJECTS + made:
        try:
            api.resource(resource).create({"metadata": {"name": name}, **fields})
        except ApiError as error:
            if error.code != 409:
                raise
    return api


class Session:
    """Follows the pods and events of the namespace `corpus`."""

    def __init__(self, api: Api, agent: Path) -> None:
        load_images(agent)
        self.api = furnish(api, "corpus")
        self.changed = threading.Condition()
        self.states: dict[str, list[Json]] = collections.defaultdict(list)
        self.events: dict[str, dict[str, Json]] = collections.defaultdict(dict)
        for resource in ("pods", "events"):
            path = self.api.resource(resource).path()
            threading.Thread(target=self._follow, args=[path], daemon=True).start()

    def _follow(self, path: str) -> None:
        """Watches until the cluster ends."""
        query = {"watch": "true", "resourceVersion": "0"}
        with contextlib.suppress(OSError):
            while True:
                response = self.api.open_watch(path, query)
                for line in filter(None, response.iter_lines(chunk_size=None)):
                    item = json.loads(line)["object"]
                    assert item["kind"] != "Status", item
                    query["resourceVersion"] = item["metadata"]["resourceVersion"]
                    with self.changed:
                        if item["kind"] == "Pod":
                            self.states[item["metadata"]["name"]].append(item)
                        else:
                            self.events[item["involvedObject"]["name"]][item["metadata"]["name"]] = item
                        self.changed.notify_all()

    def _matching(self, name: str, until: Until) -> list[Json]:
        """The states of a pod so far in which `until` holds."""
        with self.changed:
            reasons = [it["reason"] for it in self.events[name].values() for _ in range(it.get("count", 1))]
            return [
                pod
                for pod in self.states[name]
                if statuses(pod) or pod["status"].get("reason")
                if until(pod, reasons)
            ]

    def _wait(self, name: str, until: Until) -> bool:
        with self.changed:
            return bool(self.changed.wait_for(lambda: self._matching(name, until), PATIENCE))

    def run(self, case: Case, accept: Callable[[Answer], bool] | None = None) -> Answer:
        """The first answer that `accept` takes; without that, the answer once the pod has settled."""
        try:
            self.api.pods.create(case.pod | {"spec": case.pod["spec"] | {"nodeName": NAME}})
        except ApiError as error:
            return {"refused": error.message}
        try:
            for until, action in case.steps:
                if self._wait(case.name, until):
                    action(self.api, case.name)
            if not self._wait(case.name, case.until):
                return self._describe(self.states[case.name][-1]) | {"timeout": "true"}
            deadline = time.monotonic() + (CATCHING_UP if accept else SETTLING)
            while accept and time.monotonic() < deadline:
                if accept(answer := self._describe(self._matching(case.name, case.until)[-1])):
                    return answer
                time.sleep(0.5)
            time.sleep(max(0, deadline - time.monotonic()))
            return self._describe(self._matching(case.name, case.until)[-1])
        finally:
            self.api.request("DELETE", self.api.pods.path(case.name), False, params={"gracePeriodSeconds": 1})

    def run_all(
        self, cases: list[Case], accept: Callable[[str, Answer], bool] | None, jobs: int
    ) -> Iterator[tuple[str, Answer]]:
        def one(case: Case) -> tuple[str, Answer]:
            return case.name, self.run(case, accept and (lambda answer: accept(case.name, answer)))

        pool = ThreadPoolExecutor(jobs)
        try:
            yield from (done.result() for done in as_completed([pool.submit(one, case) for case in cases]))
        finally:
            pool.shutdown(wait=False, cancel_futures=True)

    def _describe(self, pod: Json) -> Answer:
        name, status = pod["metadata"]["name"], pod["status"]
        seen = {key: status.get(key) for key in ("phase", "reason", "message", "qosClass")}
        seen["addresses"] = " ".join(key for key in ("hostIP", "podIP") if key in status)
        for condition in status.get("conditions", []):
            seen[condition["type"]] = words(condition, "status", "reason", "message")
        for it in statuses(pod):
            seen[it["name"]] = " ".join(
                f"{key}={it.get(key)}" for key in ("ready", "started", "restartCount")
            )
            for key in ("state", "lastState"):
                for kind, state in it.get(key, {}).items():
                    seen[f"{it['name']}.{key}"] = f"{kind} {words(state, 'reason', 'exitCode', 'message')}"
            if "containerID" in it and "deletionTimestamp" not in pod["metadata"]:
                query = {"container": it["name"]}
                log = self.api.request("GET", self.api.pods.path(f"{name}/log"), False, params=query)
                seen[f"{it['name']}.log"] = log.content.decode(errors="replace")
        with self.changed:
            events = list(self.events[name].values())
        # The texts of normal events change from version to version.
        told = collections.defaultdict(set)
        for it in events:
            has_text = it["type"] == "Warning" or it["reason"] == "Killing"
            told[f"event.{it['reason']}"].add(mask(it["message"], pod) if has_text else it["type"])
        seen |= {key: " | ".join(sorted(texts)) for key, texts in told.items()}
        return {key: shorten(mask(text, pod)) for key, text in seen.items() if text}


def words(item: Json, *keys: str) -> str:
    return " ".join(str(item[key]) for key in keys if key in item)


def mask(text: str, pod: Json) -> str:
    text = text.replace(NODE_IP, "NODE-IP").replace(f"{pod['metadata']['name']}_corpus", "POD")
    # The node of `kijabi up` has a loopback address.
    text = text.replace(f"={pod['status'].get('hostIP')}\n", "=NODE-IP\n")
    text = re.sub(r"\b(172\.16|10\.244)\.\d+\.\d+\b", "POD-IP", text)
    for pattern, replacement in MASKS:
        text = re.sub(pattern, replacement, text)
    return text


def shorten(text: str) -> str:
    if len(text) <= 700:
        return text
    digest = hashlib.sha256(text.encode()).hexdigest()[:8]
    return f"{text[:60]}…{text[-30:]} ({len(text)} characters, {digest})"


def read_answers() -> dict[str, Answer]:
    """The file has, for each case, only what differs from the first."""
    lines = [json.loads(line) for line in ANSWERS.read_text().splitlines()]
    return {name: {key: text for key, text in (lines[0][1] | own).items() if text} for name, own in lines}


def write_answers(answers: dict[str, Answer]) -> None:
    plain = answers["plain"]
    lines = [["plain", plain]]
    for name, answer in sorted(answers.items()):
        keys = sorted(key for key in plain | answer if plain.get(key) != answer.get(key))
        lines += [[name, {key: answer.get(key) for key in keys}]] * (name != "plain")
    ANSWERS.write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines))
