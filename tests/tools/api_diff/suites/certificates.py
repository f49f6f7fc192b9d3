"""Who may request and approve which certificate."""

import base64
import itertools
import subprocess
import time

from ..client import MERGE
from ..run import Run
from .access import grant, rule
from .nodes import NODE


def main(run: Run) -> None:
    for signer, subject in itertools.product(
        [
            "kubernetes.io/kubelet-serving",
            "kubernetes.io/kube-apiserver-client-kubelet",
            "kubernetes.io/kube-apiserver-client",
            "kubernetes.io/legacy-unknown",
            "example.com/x",
        ],
        ["/O=system:nodes/CN=system:node:n1", "/O=system:nodes/CN=system:node:n2", "/O=system:masters/CN=x"],
    ):
        pem = subprocess.run(
            [
                "openssl",
                "req",
                "-new",
                "-newkey",
                "ec",
                "-pkeyopt",
                "ec_paramgen_curve:P-256",
                "-nodes",
                "-keyout",
                "/dev/null",
                "-subj",
                subject,
            ],
            capture_output=True,
        ).stdout
        run.verdict(
            f"node asks {signer} for {subject}",
            "POST",
            "/apis/certificates.k8s.io/v1/certificatesigningrequests?dryRun=All",
            {
                "metadata": {"name": "r"},
                "spec": {
                    "request": base64.b64encode(pem).decode(),
                    "signerName": signer,
                    "usages": ["client auth"],
                },
            },
            **NODE,
        )
    approvals(run, pem)


def approvals(run: Run, pem: bytes) -> None:
    csr = "/apis/certificates.k8s.io/v1/certificatesigningrequests"
    group = "certificates.k8s.io"
    run.case(
        "request",
        "POST",
        csr,
        {
            "metadata": {"name": "r"},
            "spec": {
                "request": base64.b64encode(pem).decode(),
                "signerName": "example.com/x",
                "usages": ["client auth"],
                "username": "forged",
                "groups": ["forged"],
            },
        },
    )
    for i, signers in enumerate(["other", "example.com/x", "example.com/*", "*"]):
        grant(
            run,
            f"approver{i}",
            [
                rule(
                    "patch",
                    "certificatesigningrequests certificatesigningrequests/approval certificatesigningrequests/status",
                    group,
                ),
                rule("approve", "signers", group, signers),
            ],
        )
    time.sleep(1)
    for i, sub, status in itertools.product(
        range(4),
        ["", "/approval", "/status"],
        [
            {"conditions": [{"type": t, "status": v} for t, v in cs]}
            for cs in (
                [("Approved", "True")],
                [("Approved", "False")],
                [("Approved", "True"), ("Denied", "True")],
                [("Failed", "True")],
            )
        ]
        + [{"certificate": "eA=="}],
    ):
        run.case(
            f"approver{i} {sub} {status}",
            "PATCH",
            f"{csr}/r{sub}?dryRun=All",
            {"status": status},
            type=MERGE,
            user=f"approver{i}",
            view=lambda o: o["status"],
        )
