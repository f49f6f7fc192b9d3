"""Checks that Kijabi's API server and a kube-apiserver serve each other's store.

usage: store_swap KUBE_APISERVER

One server writes objects of every kind, with Secrets encrypted, and stops. The other must list the same objects
and be able to update one of each kind. Then they change places.
"""

import base64
import os
import sys
from pathlib import Path

import yaml

from apiserver.recording import CASES, differences, replay
from harness import ApiError, eventually
from harness.lab import run
from harness.servers import Servers, stop


def populate(api, key):
    request = base64.b64encode(
        run("openssl", "req", "-new", "-subj", "/CN=swap", "-key", key).encode()
    ).decode()
    spec = {"request": request, "signerName": "example.com/swap", "usages": ["client auth"]}
    api.certificatesigningrequests.create({"metadata": {"name": "swap"}, "spec": spec})
    for case in CASES:
        if case["method"] in ("POST", "PATCH", "WAIT"):
            replay(api, case)
    for manifest in yaml.safe_load_all(Path(__file__).with_suffix(".yaml").read_text()):
        try:
            api.create(manifest)
        except KeyError:
            print(f"  the writer does not serve {manifest['kind']}")


def contents(api):
    """The objects of all stored resources in all versions: {(plural, version): {uid: object}}."""
    groups = api.get("/apis")["groups"]
    found = {}
    for version in ["v1", *(version["groupVersion"] for group in groups for version in group["versions"])]:
        for resource in api.get("/api/v1" if version == "v1" else f"/apis/{version}")["resources"]:
            if "watch" in resource["verbs"]:
                items = eventually(
                    lambda: api.within(None).resource(resource["name"], version).get(""), timeout=20
                )
                found[resource["name"], version] = {item["metadata"]["uid"]: item for item in items["items"]}
    return found


def compare(written, reader):
    """Yields what the reader gets wrong."""
    read, same = contents(reader), 0
    for resource in sorted(written.keys() ^ read.keys()):
        print(f"  only one of them serves {resource}")
    shared = sorted(written.keys() & read.keys())
    for resource in shared:
        unchanged = []
        for uid, before in written[resource].items():
            after, metadata = read[resource].get(uid), before["metadata"]
            if after is None and resource[0] != "apiservices":
                yield f"{resource}: {metadata['name']} is lost"
            elif after:
                # A server updates its own objects when it starts, and the status of some others.
                if after["metadata"]["resourceVersion"] != metadata["resourceVersion"]:
                    if metadata["name"] != "swap":
                        continue
                    before, after = before["spec"], after["spec"]
                unchanged.append(metadata)
                yield from differences(before, after, f"{resource}: {metadata['name']}")
        same += len(unchanged)
        if not unchanged:
            yield f"{resource}: no object was compared"
        for metadata in unchanged[:1]:
            try:
                objects = reader.within(metadata.get("namespace")).resource(*resource)
                objects.patch(metadata["name"], {"metadata": {"labels": {"swapped": "yes"}}})
            except ApiError as error:
                yield str(error)
    print(f"  compared {same} objects of {len(shared)} resources")


def swap(program, ours_writes):
    with Servers() as servers:
        store = servers.store()
        provider = {"aescbc": {"keys": [{"name": "k", "secret": base64.b64encode(os.urandom(32)).decode()}]}}
        config = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration"}
        config["resources"] = [{"resources": ["secrets"], "providers": [provider]}]
        flag = "--encryption-provider-config=" + servers.file("keys", config)

        def start(ours):
            return (
                servers.apiserver(flag, store=store)
                if ours
                else servers.kube_apiserver(program, flag, store=store)
            )

        print("written by", "Kijabi" if ours_writes else "kube-apiserver")
        writer = start(ours_writes)
        populate(writer, servers.key)
        written = contents(writer)
        stop(writer.process)
        faults = list(compare(written, start(not ours_writes)))
        print(*(f"  FAULT {fault}\n" for fault in faults), sep="", end="")
        return len(faults)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    sys.exit(swap(sys.argv[1], True) + swap(sys.argv[1], False) > 0)
