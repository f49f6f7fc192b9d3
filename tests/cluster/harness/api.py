"""A small Kubernetes client that works on dictionaries and hides nothing of the wire."""

import base64
import copy
import json
import ssl
import tempfile
import time
from pathlib import Path
from urllib.parse import urlencode

import requests
import websocket
import yaml

from .wait import TIMEOUT, eventually

PATCH_TYPES = {
    "merge": "application/merge-patch+json",
    "strategic": "application/strategic-merge-patch+json",
    "json": "application/json-patch+json",
    "apply": "application/apply-patch+yaml",
}


class ApiError(AssertionError):
    """A response with a code of 400 or more. `status` is its Status object, if it has one."""

    def __init__(self, response):
        self.code = response.status_code
        try:
            self.status = response.json()
        except ValueError:
            self.status = {"message": response.text}
        self.reason = self.status.get("reason")
        self.message = self.status.get("message", "")
        super().__init__(f"{response.request.method} {response.url}: {self.code} {self.message}")


class Api:
    """One user's connection to a cluster. `api.pods` is short for `api.resource("pods")`."""

    def __init__(self, kubeconfig):
        config = yaml.safe_load(Path(kubeconfig).read_text())
        cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
        self._files = tempfile.TemporaryDirectory(prefix="kj-api-")
        self._discovered = {}
        self.kubeconfig = str(kubeconfig)
        self.server = cluster["server"]
        self.namespace = "default"
        self.created = []
        self.ca = self._file(cluster, "certificate-authority")
        if "token" in user:
            self._authenticate(token=user["token"])
        else:
            self._authenticate(cert=(self._file(user, "client-certificate"), self._file(user, "client-key")))

    def _file(self, section, key):
        if key in section:
            return section[key]
        path = Path(self._files.name, key)
        path.write_bytes(base64.b64decode(section[f"{key}-data"]))
        return str(path)

    def _authenticate(self, token=None, cert=None):
        self.session = requests.Session()
        self.session.trust_env = False
        self.session.verify = self.ca
        self.session.cert = cert
        if token:
            self.session.headers["Authorization"] = f"Bearer {token}"

    def as_user(self, token=None, cert=None):
        """This client with other credentials; `cert` is (certificate file, key file)."""
        other = copy.copy(self)
        other._authenticate(token, cert)
        return other

    def within(self, namespace):
        """This client in another namespace; None means all namespaces."""
        other = copy.copy(self)
        other.namespace = namespace
        return other

    def new_namespace(self, **metadata):
        """Creates a namespace, waits until pods can start in it, and returns a client for it."""
        made = self.namespaces.create({"metadata": {"generateName": "test-", **metadata}})
        other = self.within(made["metadata"]["name"])
        other.serviceaccounts.wait("default")
        other.configmaps.wait("kube-root-ca.crt")
        return other

    def request(self, method, path, check=True, **options):
        """Returns the `requests` response. With `check`, a failure raises ApiError."""
        response = self.session.request(method, self.server + path, **{"timeout": TIMEOUT, **options})
        if response.status_code == 401:
            # The server hangs up on such a client.
            self.session.close()
        if check and not response.ok:
            raise ApiError(response)
        return response

    def open_watch(self, path: str, query: dict[str, str]) -> requests.Response:
        """Tries again while the watch cache is filling, as clients do."""
        while True:
            response = self.request("GET", path, False, params=query, stream=True, timeout=None)
            if response.status_code != 429:
                assert response.ok, response.text
                return response
            time.sleep(int(response.headers.get("Retry-After", 1)))

    def get(self, path, **params):
        return self.request("GET", path, params=params).json()

    def code(self, path: str, method: str = "GET") -> int:
        return self.request(method, path, check=False).status_code

    def resource(self, name, api_version=None):
        """Finds a resource by its plural or its kind, in the preferred version unless one is given."""
        if (name, api_version) not in self._discovered:
            self._discover()
        return Resource(self, *self._discovered[name, api_version])

    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)
        return self.resource(name)

    def _discover(self):
        accept = {"Accept": "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"}
        for root in ("/api", "/apis"):
            for group in self.request("GET", root, headers=accept).json()["items"]:
                for version in group["versions"]:
                    api_version = f"{group['metadata'].get('name', '')}/{version['version']}".lstrip("/")
                    for entry in version.get("resources", []):
                        plural, kind = entry["resource"], entry.get("responseKind", {}).get("kind")
                        found = (api_version, plural, kind, entry["scope"] == "Namespaced")
                        for name in (plural, kind):
                            self._discovered[name, api_version] = found
                            self._discovered.setdefault((name, None), found)

    def create(self, manifest):
        """Creates an object that has `apiVersion` and `kind`, or all objects of a YAML text."""
        if isinstance(manifest, str):
            return [self.create(item) for item in yaml.safe_load_all(manifest) if item]
        return self.resource(manifest["kind"], manifest["apiVersion"]).create(manifest)

    def clean_up(self):
        """Deletes the cluster-scoped objects that this client created, namespaces included."""
        while self.created:
            response = self.request("DELETE", self.created.pop(), check=False)
            if response.status_code not in (200, 202, 404, 405, 409):
                raise ApiError(response)

    def start(self, pod):
        """Creates a pod and returns it once it is Ready."""
        return self.pods.wait_condition(self.pods.create(pod)["metadata"]["name"], "Ready")

    def run(self, pod):
        """Runs a pod to its end, which must be a success, and returns its first container's log."""
        pod["spec"].setdefault("restartPolicy", "Never")
        name = self.pods.create(pod)["metadata"]["name"]
        ended = self.pods.wait(name, lambda pod: pod["status"]["phase"] in ("Succeeded", "Failed"))
        log = self.logs(name, container=pod["spec"]["containers"][0]["name"])
        assert ended["status"]["phase"] == "Succeeded", f"{ended['status']}\n{log}"
        return log

    def logs(self, pod, **params):
        return self.request("GET", self.pods.path(f"{pod}/log"), params=params).content.decode()

    def websocket(self, path, protocols, **params):
        context = ssl.create_default_context(cafile=self.ca)
        if self.session.cert:
            context.load_cert_chain(*self.session.cert)
        return websocket.create_connection(
            f"{self.server.replace('https', 'wss', 1)}{path}?{urlencode(params, doseq=True)}",
            subprotocols=protocols,
            header={key: value for key, value in self.session.headers.items() if key == "Authorization"},
            sslopt={"context": context},
            http_no_proxy=["*"],
            timeout=TIMEOUT,
        )

    def exec(self, pod, script, check=True, **params):
        """Runs a shell script in a pod and returns its standard output."""
        params |= {"command": ["sh", "-c", script], "stdout": "true", "stderr": "true"}
        socket = self.websocket(self.pods.path(f"{pod}/exec"), ["v4.channel.k8s.io"], **params)
        channels = [b""] * 4
        try:
            while not channels[3] and (frame := socket.recv()):
                channels[frame[0]] += frame[1:]
        finally:
            socket.shutdown()
        _, out, err, status = (channel.decode(errors="replace") for channel in channels)
        assert not check or '"Success"' in status, f"{script}: {status}\n{out}{err}"
        return out


class Resource:
    """The verbs of one resource. A name may end in a subresource; keywords are query parameters."""

    def __init__(self, api, api_version, plural, kind, namespaced):
        self.api, self.api_version, self.plural = api, api_version, plural
        self.kind, self.namespaced = kind, namespaced

    def path(self, name=""):
        root = "apis" if "/" in self.api_version else "api"
        scope = f"namespaces/{self.api.namespace}/" if self.namespaced and self.api.namespace else ""
        return f"/{root}/{self.api_version}/{scope}{self.plural}" + (f"/{name}" if name else "")

    def _send(self, method, name, body, params, **options):
        return self.api.request(method, self.path(name), json=body, params=params, **options).json()

    def _typed(self, body):
        return {"apiVersion": self.api_version, "kind": self.kind, **body}

    def create(self, body, name="", **params):
        """Creates an object, or posts to the subresource `name`, such as "web/eviction"."""
        made = self._send("POST", name, self._typed(body), params)
        if not self.namespaced and not name and made.get("metadata", {}).get("resourceVersion"):
            self.api.created.append(self.path(made["metadata"]["name"]))
        return made

    def get(self, name, **params):
        return self.api.get(self.path(name), **params)

    def list(self, **params):
        """The items. `get("")` returns the list with its metadata."""
        return self.get("", **params)["items"]

    def names(self, **params):
        return [item["metadata"]["name"] for item in self.list(**params)]

    def replace(self, name, body, **params):
        return self._send("PUT", name, self._typed(body), params)

    def update(self, name, change):
        """Reads the object, lets `change` modify it in place and writes it, again after a conflict."""
        for attempts_left in reversed(range(20)):
            body = self.get(name)
            change(body)
            try:
                return self.replace(name, body)
            except ApiError as error:
                if error.code != 409 or not attempts_left:
                    raise

    def patch(self, name, body, type="merge", **params):
        return self._send("PATCH", name, body, params, headers={"Content-Type": PATCH_TYPES[type]})

    def delete(self, name, options=None, **params):
        return self._send("DELETE", name, options, params)

    def delete_collection(self, **params):
        return self.delete("", **params)

    def watch(self, **params):
        """Opens a watch now and returns an iterator over its (type, object) pairs."""
        params = {"watch": "true", "timeoutSeconds": TIMEOUT, **params}
        response = self.api.request("GET", self.path(), params=params, stream=True)

        def events():
            with response:
                for line in filter(None, response.iter_lines(chunk_size=None)):
                    event = json.loads(line)
                    yield event["type"], event["object"]
            raise AssertionError(f"the watch of {self.plural} ended")

        return events()

    def wait(self, name, holds=bool, timeout=TIMEOUT):
        """Returns the object once it exists and `holds` is true of it."""

        def check():
            found = self.get(name)
            try:
                if holds(found):
                    return found
            except LookupError:
                pass
            raise AssertionError(json.dumps(found.get("status", found)))

        return eventually(check, f"{self.plural}/{name}", timeout)

    def wait_condition(self, name, type, status="True"):
        def holds(found):
            conditions = found["status"]["conditions"] or []
            return any((c["type"], c["status"]) == (type, status) for c in conditions)

        return self.wait(name, holds)

    def wait_gone(self, name):
        eventually(lambda: self.api.code(self.path(name)) == 404, f"the deletion of {self.plural}/{name}")
