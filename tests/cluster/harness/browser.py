"""Debian's headless Chromium, driven through its DevTools protocol. It resolves no names."""

import base64
import contextlib
import itertools
import json
import os
import signal
import subprocess
import tempfile
from pathlib import Path

import requests
import websocket

from .wait import TIMEOUT, eventually

FLAGS = [
    "--headless",
    "--no-sandbox",  # The tests run as root.
    "--no-zygote",
    "--no-first-run",
    "--no-proxy-server",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-extensions",
    "--hide-scrollbars",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--remote-debugging-port=0",
]


class Tab:
    """`problems` collects uncaught exceptions and what the browser logs as errors, such as CSP violations."""

    def __init__(self, socket):
        self._socket, self._ids, self.problems = socket, itertools.count(), []
        self.call("Runtime.enable")
        self.call("Log.enable")
        self.resize(1280, 800)

    def call(self, method, **params):
        id = next(self._ids)
        self._socket.send(json.dumps({"id": id, "method": method, "params": params}))
        while (message := json.loads(self._socket.recv())).get("id") != id:
            is_error = message.get("params", {}).get("entry", {}).get("level") == "error"
            if is_error or message.get("method") == "Runtime.exceptionThrown":
                self.problems.append(message["params"])
        assert "error" not in message, message
        return message["result"]

    def resize(self, width, height):
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.call("Emulation.setDeviceMetricsOverride", **size)

    def scheme(self, name):
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": name}])

    def evaluate(self, script):
        answer = self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    def open(self, url):
        self.call("Page.navigate", url=url)
        eventually(lambda: self.evaluate("document.readyState") == "complete")

    def text(self, selector="main"):
        return self.evaluate(f"document.querySelector({json.dumps(selector)}).innerText")

    def count(self, selector):
        return self.evaluate(f"document.querySelectorAll({json.dumps(selector)}).length")

    def click(self, text):
        """Clicks the first link with this text, once there is one."""
        link = f"[...document.links].find((link) => link.innerText === {json.dumps(text)})"
        eventually(lambda: self.evaluate(f"{link}.click(), true"), f"the link {text!r}")

    def enter(self, name, value):
        """Gives a control a value, as typing or dragging does."""
        self.evaluate(
            f"""{{
                const control = document.querySelector('[name={name}]');
                control.focus();
                control.value = {json.dumps(value)};
                for (const type of ["input", "change"]) control.dispatchEvent(new Event(type, {{bubbles: true}}));
            }}"""
        )

    def screenshot(self, path):
        Path(path).write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))


@contextlib.contextmanager
def chromium():
    with tempfile.TemporaryDirectory(prefix="kj-", ignore_cleanup_errors=True) as profile:
        command = ["chromium", *FLAGS, f"--user-data-dir={profile}", "about:blank"]
        environment = {"PATH": os.environ["PATH"], "HOME": profile, "TMPDIR": profile}
        process = subprocess.Popen(command, env=environment, start_new_session=True)
        try:
            port = eventually(lambda: Path(profile, "DevToolsActivePort").read_text().split()[0])
            session = requests.Session()
            session.trust_env = False

            def address():
                targets = session.get(f"http://127.0.0.1:{port}/json", timeout=TIMEOUT).json()
                return [it["webSocketDebuggerUrl"] for it in targets if it["type"] == "page"][0]

            options = {"suppress_origin": True, "http_no_proxy": ["*"], "timeout": TIMEOUT}
            with contextlib.closing(websocket.create_connection(eventually(address), **options)) as socket:
                yield Tab(socket)
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
