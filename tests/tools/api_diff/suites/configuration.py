"""Starts each server on configuration files as people save them, and compares whether it comes up."""

from pathlib import Path

from harness.servers import Servers

from ..client import Answer
from ..run import Run

FORMS = {
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "BOM": lambda text: text.encode("utf-8-sig"),
    "UTF-16": lambda text: text.encode("utf-16"),
    "a last ---": lambda text: f"{text}---\n".encode(),
    "a comment in Latin-1": lambda text: f"# café\n{text}".encode("latin-1"),
    "an unknown key": lambda text: f"{text}typo: 1\n".encode(),
    "a repeated key": lambda text: f"{text}{text.splitlines()[1]}\n".encode(),
    "another kind": lambda text: text.replace("kind: ", "kind: Other").encode(),
    "empty": lambda _: b"",
}
HEAD = "apiVersion: apiserver.config.k8s.io/v1\nkind: "
FILES = {
    "encryption-provider-config": HEAD
    + "EncryptionConfiguration\nresources:\n- resources: [secrets]\n  providers: [identity: {}]\n",
    "admission-control-config-file": HEAD + "AdmissionConfiguration\nplugins: []\n",
    "authentication-config": HEAD + "AuthenticationConfiguration\njwt: []\n",
    "audit-policy-file": "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n- level: None\n",
}


def start(program: str, is_kijabi: bool, store: list[str], flag: str, content: bytes) -> Answer:
    """200 if the server becomes ready, 400 if it ends."""
    with Servers() as servers:
        file = Path(servers.file("configuration", ""))
        file.write_bytes(content)
        flags = [f"--{flag}={file}"] + [f"--audit-log-path={file}.log"] * flag.startswith("audit")
        try:
            if is_kijabi:
                servers.apiserver(*flags, store=store, program=program)
            else:
                servers.kube_apiserver(program, *flags, store=store)
        except RuntimeError:
            return Answer(400, "the server ended")
    return Answer(200, "")


def main(run: Run) -> None:
    with Servers() as servers:
        programs = [(run.options.kube_apiserver, run.options.is_kijabi), ("kijabi", True)]
        stores = {program: list(servers.store()) for program in programs}
        for flag, text in FILES.items():
            for form, save in FORMS.items():
                answers = (start(*program, store, flag, save(text)) for program, store in stores.items())
                run.judge(f"--{flag}: {form}", *answers)
