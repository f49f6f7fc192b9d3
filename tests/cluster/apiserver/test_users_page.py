"""The commands, flags and policy of docs/guides/users.md, as they are printed."""

import os
import subprocess

from apiserver.oidc import provider
from apiserver.support import refused
from harness import Kubectl, eventually
from harness.lab import hollow_cluster
from harness.pages import example

PAGE = "users.md"


def test_users_get_their_rights_and_denials_are_audited(servers):
    home = str(servers.directory)
    issuer, id_token = provider(servers, aud="kubernetes", email="bob@example.com")

    def block(language, containing):
        text = example(PAGE, language, containing).replace("https://login.example.com", issuer)
        return text.replace("/etc/kijabi", home).replace("/var/log/kijabi", home)

    def paste(containing, **variables):
        environment = {"PATH": f"{home}:{os.environ['PATH']}", "HOME": home, "KUBECONFIG": api.kubeconfig}
        command = ["bash", "-euo", "pipefail", "-c", block("sh", containing)]
        done = subprocess.run(command, cwd=home, env=environment | variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.splitlines()

    servers.file("audit.yaml", block("yaml", "Policy"))
    flags = (block("text", "--oidc") + block("text", "--audit")).split()
    with hollow_cluster(1, *flags, f"--oidc-ca-file={servers.ca}") as api:
        (servers.directory / "kubectl").symlink_to(Kubectl(api).command[0])
        paste("openssl req")
        eventually(lambda: "Issued" in Kubectl(api)("get csr alice"))
        # The root CA is published, and the roles `edit` and `view` aggregated, soon after the start.
        assert eventually(lambda: paste("set-credentials"))[-1] == "yes"

        script = api.as_user(paste("create token")[-1])
        eventually(lambda: script.configmaps.get("kube-root-ca.crt"))
        api.serviceaccounts.delete("ci")
        eventually(lambda: script.request("GET", "/api", check=False).status_code == 401)

        token = id_token(groups=["support", "system:masters"])
        paste("clusterrolebinding")
        listed = eventually(lambda: paste("ID_TOKEN", server=api.server, ID_TOKEN=token))
        assert any("kube-system" in line for line in listed)
        for wrong in ({"aud": "other"}, {"email_verified": False}):
            with refused(401):
                api.as_user(id_token(**wrong)).get("/api")
        with refused(403):
            api.as_user(token).get("/api/v1/secrets")
        eventually(lambda: "oidc:bob@example.com\tlist\t/api/v1/secrets" in paste("jq"))
