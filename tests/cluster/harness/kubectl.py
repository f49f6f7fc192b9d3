"""Stock kubectl binaries, as `scripts/clients.sh` installs them."""

import os
import shlex
import subprocess
from pathlib import Path

from .version import KUBERNETES
from .wait import TIMEOUT

CLIENTS = Path(os.environ.get("KIJABI_CLIENTS", Path.home() / ".cache/kijabi/clients"))
VERSIONS = ["1.20", "1.31", KUBERNETES]


class Kubectl:
    """kubectl for the cluster and namespace of `api`. Arguments are split as a shell splits them."""

    def __init__(self, api, version=KUBERNETES):
        self.command = [
            str(CLIENTS / f"kubectl-{version}"),
            f"--kubeconfig={api.kubeconfig}",
            f"--namespace={api.namespace}",
            f"--cache-dir={Path(api.ca).parent}/cache-{version}-{api.namespace}",
        ]

    def run(self, arguments, input=""):
        command = self.command + shlex.split(arguments)
        return subprocess.run(command, input=input, capture_output=True, text=True, timeout=2 * TIMEOUT)

    def __call__(self, arguments, input=""):
        """Runs a command that must succeed and returns its standard output."""
        done = self.run(arguments, input)
        assert done.returncode == 0, f"kubectl {arguments}: {done.stdout}{done.stderr}"
        return done.stdout

    def fails(self, arguments: str, input: str = "") -> str:
        """Runs a command that must fail and returns all that it said."""
        done = self.run(arguments, input)
        assert done.returncode != 0, f"kubectl {arguments}: {done.stdout}"
        return done.stdout + done.stderr
