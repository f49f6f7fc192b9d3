"""Encryption at rest with a KMS v2 plugin. kube-apiserver 1.34.3 gives the same answers."""

import time
from concurrent.futures import ThreadPoolExecutor

import grpc

from apiserver.support import named
from harness import eventually
from harness.csi import Message, field
from harness.servers import stop

# Longer than the periods at which a watch cache asks for progress.
DECRYPT_SECONDS = 0.3


class Plugin(grpc.GenericRpcHandler):
    """Encrypts with the last of its `keys`, by changing nothing."""

    def __init__(self, servers, abstract=False):
        self.keys, self.health = ["one"], "ok"
        name = servers.directory.name
        endpoint = f"unix:///@{name}" if abstract else f"unix://{servers.directory}/kms.sock"
        server = grpc.server(ThreadPoolExecutor(8), [self])
        server.add_insecure_port(f"unix-abstract:{name}" if abstract else endpoint)
        server.start()
        servers.callback(server.stop, None)
        kms = {"apiVersion": "v2", "name": "vault", "endpoint": endpoint, "timeout": "30s"}
        config = {
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "EncryptionConfiguration",
            "resources": [{"resources": ["secrets"], "providers": [{"kms": kms}]}],
        }
        self.flag = "--encryption-provider-config=" + servers.file("encryption", config)

    def service(self, details):
        def handle(data, context):
            request = Message(data)
            if details.method.endswith("/Status"):
                return field(1, "v2") + field(2, self.health) + field(3, self.keys[-1])
            if details.method.endswith("/Encrypt"):
                return field(1, request[1][0]) + field(2, self.keys[-1])
            if request.text(3) not in self.keys:
                context.abort(grpc.StatusCode.NOT_FOUND, "no such key")
            time.sleep(DECRYPT_SECONDS)
            return field(1, request[1][0])

        return grpc.unary_unary_rpc_method_handler(handle)


def test_secrets_stay_listed_beside_a_writer_after_a_restart_and_after_a_key_is_retired(servers):
    plugin, store = Plugin(servers), servers.store()

    def start():
        return servers.apiserver(plugin.flag, store=store)

    writer, reader = start(), start()
    events = reader.secrets.watch(resourceVersion="0")
    for name in "ab":
        writer.secrets.create(named(name))
        assert name in eventually(lambda: [reader.secrets.names()])[0]
        assert next(events)[1]["metadata"]["name"] == name
    stop(writer.process)
    stop(reader.process)

    plugin.keys.append("two")
    api = start()
    assert api.secrets.names() == ["a", "b"]
    for secret in api.secrets.list():
        api.secrets.replace(secret["metadata"]["name"], secret)
    stop(api.process)
    plugin.keys.remove("one")
    assert start().secrets.names() == ["a", "b"]


def test_health_follows_a_plugin_at_an_abstract_socket(servers):
    plugin = Plugin(servers, abstract=True)
    api = servers.apiserver(plugin.flag)
    api.secrets.create(named("a"))

    def get(path):
        return api.request("GET", path, check=False)

    assert get("/healthz/kms-providers").text == "ok"
    plugin.health = "sealed"
    eventually(lambda: "[-]kms-providers failed: reason withheld" in get("/readyz").text)
    assert get("/healthz/kms-providers").text == (
        "internal server error: kms-provider-0: kmsv2 Provider vault is not healthy, "
        "error: got unexpected healthz status: sealed\n"
    )
    assert [get(path).status_code for path in ("/healthz", "/livez/kms-providers")] == [500, 404]
    eventually(lambda: get("/livez").ok)
    assert api.secrets.names() == ["a"]
    plugin.health = "ok"
    eventually(lambda: get("/readyz").ok)
