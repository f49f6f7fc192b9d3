"""Store members on loopback that etcd and Kijabi run in turn, with the same flags and directories."""

import base64
import os
import subprocess
from collections.abc import Sequence
from typing import Any

import requests

from .ports import free_port
from .servers import Servers, stop
from .wait import TIMEOUT, eventually

ETCD = (os.environ.get("KIJABI_TEST_ETCD", "etcd"),)
KIJABI = ("kijabi", "store")


def attempt(*command: object) -> tuple[int, str]:
    """The exit code of a command and all that it printed."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=TIMEOUT)
    return done.returncode, done.stdout + done.stderr


class Member:
    def __init__(self, servers: Servers, name: str) -> None:
        self.servers, self.name = servers, name
        self.directory, self.log = servers.directory / name, servers.directory / f"{name}.log"
        self.url, self.peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        self.cluster = f"{name}={self.peer}"
        self.extra: list[str] = []
        self.http = servers.enter_context(requests.Session())
        self.http.trust_env = False

    def identity(self) -> list[str]:
        """The flags that a start shares with a restore."""
        urls = [f"--initial-advertise-peer-urls={self.peer}", f"--initial-cluster={self.cluster}"]
        return [f"--name={self.name}", f"--data-dir={self.directory}", *urls]

    def flags(self) -> list[str]:
        clients = [f"--listen-client-urls={self.url}", f"--advertise-client-urls={self.url}"]
        return [*self.identity(), *clients, f"--listen-peer-urls={self.peer}", *self.extra]

    def start(self, program: Sequence[str], *flags: str) -> None:
        self.program = program
        with self.log.open("w") as log:
            self.process = self.servers.spawn(*program, *self.flags(), *flags, stderr=log)

    def call(self, path: str, timeout: float = 10, **body: Any) -> dict:
        if self.process.poll() is not None:
            raise RuntimeError(self.log.read_text())
        answer = self.http.post(f"{self.url}/v3/{path}", json=body, timeout=timeout)
        assert answer.ok, answer.text
        return answer.json()

    def says(self, text: str) -> None:
        try:
            eventually(lambda: text in self.log.read_text(), repr(text))
        except AssertionError as error:
            raise AssertionError(self.log.read_text()) from error

    def put(self, key: str) -> dict[str, int]:
        """Writes a key and returns the answer's header."""
        answer = eventually(lambda: self.call("kv/put", key=base64.b64encode(key.encode()).decode()))
        return {name: int(value) for name, value in answer["header"].items()}

    def keys(self) -> dict[str, int]:
        """All keys with their revisions, by a linearizable read."""
        answer = eventually(lambda: self.call("kv/range", key="AA==", range_end="AA=="))
        return {base64.b64decode(it["key"]).decode(): int(it["mod_revision"]) for it in answer.get("kvs", [])}


def cluster(servers: Servers, size: int) -> list[Member]:
    members = [Member(servers, f"m{number}") for number in range(size)]
    everyone = ",".join(it.cluster for it in members)
    for member in members:
        member.cluster = everyone
    return members


def start(program: Sequence[str], *members: Member) -> None:
    """Starts the members and waits until each serves."""
    for member in members:
        member.start(program)
    for member in members:
        member.keys()


def kill(*members: Member) -> None:
    for member in members:
        stop(member.process)
