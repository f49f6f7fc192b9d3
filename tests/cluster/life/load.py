"""A writer and a watcher that run through all steps, and what they may expect."""

import contextlib
import itertools
import json
import random
import threading

from harness import ApiError

PATH = "/api/v1/namespaces/default/configmaps"
LABEL = "written"
# To connect, and to be answered.
TIMEOUTS = (1, 5)


def revision(item):
    return int(item["metadata"]["resourceVersion"])


def number(item):
    return int(item["metadata"]["name"])


class Load:
    """Creates the ConfigMaps 1, 2, 3 and so on, each through another of `servers()`.

    `kept` are the numbers that must exist, and `undone` those that must not.
    """

    def __init__(self, api, servers, pause=0.2):
        self.api, self.servers = api, servers
        self.kept, self.undone, self.faults = set(), set(), []
        self.tried = self.revision = 0
        self.watched = set()
        self._stopped = threading.Event()
        self._threads = [
            threading.Thread(target=it, daemon=True) for it in (lambda: self._write(pause), self._watch)
        ]
        for thread in self._threads:
            thread.start()

    def stop(self):
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def _clients(self, pause):
        """A client of some server, again and again until the end."""
        admin = None
        while not self._stopped.wait(pause):
            if admin is not self.api:
                admin = self.api
                api = admin.as_user(cert=admin.session.cert)
            if servers := self.servers():
                api.server = random.choice(servers)
                yield api

    def _write(self, pause):
        for self.tried, api in zip(itertools.count(1), self._clients(pause)):
            body = {"metadata": {"name": str(self.tried), "labels": {LABEL: ""}}}
            with contextlib.suppress(ApiError, OSError):
                made = api.request("POST", PATH, json=body, timeout=TIMEOUTS).json()
                if revision(made) <= self.revision:
                    self.faults.append(f"{api.server} wrote revision {revision(made)} after {self.revision}")
                self.revision = revision(made)
                self.kept.add(self.tried)

    def list(self, api):
        """The numbers that exist, and the revision."""
        known = self.revision
        listed = api.request("GET", PATH, params={"labelSelector": LABEL}, timeout=TIMEOUTS).json()
        if revision(listed) < known:
            self.faults.append(f"{api.server} listed revision {revision(listed)} after {known}")
        return set(map(number, listed["items"])), revision(listed)

    def _watch(self):
        """As an informer does: it lists again only when it is told that its revision has expired."""
        seen = None
        for api in self._clients(0.3):
            try:
                if seen is None:
                    self.watched, seen = self.list(api)
                for kind, item in self._events(api, seen):
                    if kind == "ERROR":
                        seen = None if item["code"] == 410 else seen
                        break
                    if kind != "ADDED" or revision(item) <= seen:
                        self.faults.append(f"{api.server} sent {kind} at {revision(item)} after {seen}")
                    seen = revision(item)
                    self.watched.add(number(item))
            except ApiError as error:
                seen = None if error.code == 410 else seen
            except OSError, ValueError:
                pass

    def _events(self, api, after):
        params = {"watch": "true", "labelSelector": LABEL, "resourceVersion": after}
        with api.request("GET", PATH, params=params, stream=True, timeout=TIMEOUTS) as response:
            for line in filter(None, response.iter_lines(chunk_size=None)):
                if self._stopped.is_set():
                    return
                event = json.loads(line)
                yield event["type"], event["object"]
