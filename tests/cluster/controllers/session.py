"""Plays scenarios beside a controller manager, and records or compares what each step leads to."""

import contextlib
import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import Api, ApiError
from harness.servers import Servers

from . import objects
from .corpus import SCENARIOS
from .corpus.autoscalers import serve_metrics
from .known import differences
from .play import NODE, Play, add_node
from .view import Namespace, View

# The name of each step, and the view after it.
Recording = list[tuple[str, View]]

ANSWERS = Path(__file__).with_name("answers.jsonl")
WATCHED = """deployments replicasets statefulsets daemonsets jobs controllerrevisions
persistentvolumeclaims pods events""".split()
# Nobody reports for the nodes.
MANAGER_FLAGS = ["--secure-port=0", "--node-monitor-grace-period=10h"]
# For how long a view must not change to be recorded, and to count as the recorded one.
QUIET, STEADY = 3, 0.4


@contextlib.contextmanager
def kijabi() -> Iterator["Session"]:
    with Servers() as servers:
        api = servers.apiserver(
            f"--proxy-client-cert-file={servers.cert}", f"--proxy-client-key-file={servers.key}"
        )
        serve_metrics(servers, api)
        own = [f"--kubeconfig={api.kubeconfig}", f"--root-ca-file={api.ca}", *MANAGER_FLAGS]
        servers.spawn("kijabi", "--log=error", "controller-manager", *own)
        yield Session(api)


class Session:
    def __init__(self, api: Api) -> None:
        self.api, self.changed = api, threading.Condition()
        self.namespaces: dict[str, Namespace] = {}
        add_node(api, NODE)
        for resource in WATCHED + objects.RESOURCES:
            path = api.within(None).resource(resource).path()
            threading.Thread(target=self._follow, args=[path], daemon=True).start()

    def _follow(self, path: str) -> None:
        """Watches until the cluster ends, and resumes a watch whose connection breaks."""
        query = {"watch": "true", "resourceVersion": "0"}
        while self.api.process.poll() is None:
            with contextlib.suppress(OSError):
                response = self.api.open_watch(path, query)
                for line in filter(None, response.iter_lines(chunk_size=None)):
                    change = json.loads(line)
                    assert change["type"] != "ERROR", change
                    meta = change["object"]["metadata"]
                    query["resourceVersion"] = meta["resourceVersion"]
                    with self.changed:
                        seen = self.namespaces.get(objects.home(change["object"]))
                        if seen and (isinstance(seen, objects.Objects) or path.split("/")[-1] in WATCHED):
                            seen.take(change["type"], change["object"])
                            self.changed.notify_all()

    def _settle(self, seen: Namespace, wait: float, rest: Callable[[View], float]) -> View:
        """The first view after `wait` seconds that stays as it is for as long as `rest` asks of it."""
        time.sleep(wait)
        view, since = None, 0.0
        with self.changed:
            while True:
                version, latest = seen.version, seen.view()
                if latest != view:
                    view, since = latest, time.monotonic()
                left = since + rest(view) - time.monotonic()
                if not self.changed.wait_for(lambda: seen.version != version, max(left, 0)):
                    return view

    def _play(self, name: str, look: Callable[[Namespace, str, float], None]) -> None:
        kind = objects.Objects if name in objects.NAMES else Namespace
        seen = self.namespaces[f"ns-{name}"] = kind(f"ns-{name}")
        self.api.namespaces.create({"metadata": {"name": seen.name}})
        api = self.api.within(seen.name)
        api.serviceaccounts.wait("default")
        SCENARIOS[name](Play(api, seen, self.changed, lambda step, wait: look(seen, step, wait)))

    def record(self, name: str) -> Recording:
        steps: Recording = []
        self._play(
            name, lambda seen, step, wait: steps.append((step, self._settle(seen, wait, lambda _: QUIET)))
        )
        return steps

    def compare(self, name: str, recording: Recording, patience: float) -> list[str]:
        """The differences, each at the first step that has it."""
        steps, found, differing = iter(recording), [], set()

        def look(seen: Namespace, step: str, wait: float) -> None:
            recorded_step, recorded = next(steps, ("nothing", {}))
            if step != recorded_step:
                raise LookupError(f"the next step is {step!r} instead of {recorded_step!r}")

            def new(view: View) -> dict[str, str]:
                return {key: text for key, text in differences(name, recorded, view) if key not in differing}

            last = new(self._settle(seen, wait, lambda view: patience if new(view) else STEADY))
            found.extend(f"after {step}: {key}: {text}" for key, text in last.items())
            differing.update(last)

        try:
            self._play(name, look)
        except (LookupError, ApiError) as error:
            return [*found, f"stopped: {error!r}"]
        return found + [f"ended before {step!r}" for step, _ in steps][:1]

    def compare_all(self, names: list[str], jobs: int, patience: float) -> Iterator[tuple[str, list[str]]]:
        recorded = read_answers()
        with ThreadPoolExecutor(jobs) as pool:
            yield from zip(names, pool.map(lambda name: self.compare(name, recorded[name], patience), names))


def read_answers() -> dict[str, Recording]:
    """The file has, for each step, only what has changed since the step before."""
    answers: dict[str, Recording] = {}
    for name, steps in map(json.loads, ANSWERS.read_text().splitlines()):
        view, answers[name] = {}, []
        for step, changes in steps:
            view = {key: text for key, text in (view | changes).items() if text is not None}
            answers[name].append((step, view))
    return answers


def write_answers(answers: dict[str, Recording]) -> None:
    lines = []
    for name, recording in sorted(answers.items()):
        before, steps = {}, []
        for step, view in recording:
            changed = sorted(key for key in before | view if before.get(key) != view.get(key))
            steps.append([step, {key: view.get(key) for key in changed}])
            before = view
        lines.append(json.dumps([name, steps], separators=(",", ":")) + "\n")
    ANSWERS.write_text("".join(lines))
