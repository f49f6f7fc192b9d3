"""kube-apiserver's answers to dry runs, kept in a file so that a later run asks only Kijabi."""

import hashlib
import json
import sqlite3
import zlib
from collections.abc import Callable
from pathlib import Path

from .client import NO_ANSWER, Answer, Json


class Cache:
    def __init__(self, file: Path | None, server: Json) -> None:
        """`server` is all that the answers depend on besides the request, such as version and flags."""
        self.server = server
        self.database = sqlite3.connect(file or ":memory:", isolation_level=None)
        self.database.execute("PRAGMA synchronous = OFF")
        self.database.execute("PRAGMA journal_mode = WAL")
        self.database.execute("CREATE TABLE IF NOT EXISTS answers (key BLOB PRIMARY KEY, answer BLOB)")

    def answer(self, request: Json, ask: Callable[[], Answer]) -> Answer:
        key = hashlib.sha256(json.dumps([self.server, request]).encode()).digest()
        if row := self.database.execute("SELECT answer FROM answers WHERE key = ?", [key]).fetchone():
            code, body, warnings = json.loads(zlib.decompress(row[0]))
            return Answer(code, body, tuple(warnings))
        answer = ask()
        if answer.code not in (NO_ANSWER, 429, 503, 504):
            packed = zlib.compress(json.dumps(answer).encode(), 1)
            self.database.execute("INSERT INTO answers VALUES (?, ?)", [key, packed])
        return answer
