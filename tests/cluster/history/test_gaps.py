"""How the commands show a gap. The server is a stand-in that gives the history's answers."""

import http.server
import json
import threading

import pytest

from harness.commands import Shell, has

GAP = {"from": "2026-03-04T10:00:00Z", "to": "2026-03-04T11:00:00Z"}
CHANGE = {"resource": "configmaps", "kind": "ConfigMap", "name": "motd", "operation": "updated"}
ANSWERS = {
    "/history": {
        "begins": "2026-03-04T08:00:00Z",
        "now": "2026-03-04T12:00:00Z",
        "gaps": [GAP],
        "stopped": "the disk is full",
    },
    "/history/changes": {
        "items": [
            CHANGE | {"time": GAP["to"], "missingSince": GAP["from"], "before": {"a": 2}, "after": {"a": 5}},
            CHANGE | {"time": "2026-03-04T09:00:00Z", "user": "alice", "before": {"a": 1}, "after": {"a": 2}},
        ]
    },
}


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(ANSWERS[self.path.partition("?")[0]]).encode())


@pytest.fixture
def sh(tmp_path):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            cluster = {"name": "a", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}
            context = {"name": "a", "context": {"cluster": "a"}}
            config = {"current-context": "a", "contexts": [context], "clusters": [cluster]}
            (tmp_path / "given").write_text(json.dumps(config))
            yield Shell(tmp_path / "given", tmp_path)
        finally:
            server.shutdown()


def test_a_gap_and_a_stopped_history_are_named(sh):
    gap = "gap: changes from 2026-03-04 10:00:00.000 to 2026-03-04 11:00:00.000 are not in the history"
    done = sh.run("kijabi history")
    has(done.stdout, "by alice", gap, "the sum of all changes since 2026-03-04 10:00", "+ a: 5")
    has(done.stderr, "the history has stopped: the disk is full")
    assert sh.json("kijabi history")["gaps"] == [GAP]
    assert sh.json("kijabi history --since 11:30")["gaps"] == []
    has(sh.run("kijabi at '90m ago' -- true").stderr, gap)
    assert "gap" not in sh.run("kijabi at '3h ago' -- true").stderr
