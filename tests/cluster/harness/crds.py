"""Builders of CustomResourceDefinitions. Their group is derived from the test's namespace."""

from .api import Resource

STRING = {"type": "string"}
ANYTHING = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}


def fields(**properties):
    """The schema of an object."""
    return {"type": "object", "properties": properties}


def definition(api, kind="Boat", group=None, scope="Namespaced", **schemas):
    """A definition with one version for each keyword; the first one is stored."""
    group, plural = group or f"{api.namespace}.example.com", f"{kind.lower()}s"
    versions = [
        {"name": name, "served": True, "storage": index == 0, "schema": {"openAPIV3Schema": schema}}
        for index, (name, schema) in enumerate((schemas or {"v1": ANYTHING}).items())
    ]
    names = {"kind": kind, "plural": plural}
    spec = {"group": group, "scope": scope, "names": names, "versions": versions}
    return {"metadata": {"name": f"{plural}.{group}"}, "spec": spec}


def install(api, crd):
    """Creates a definition and returns a Resource for each of its versions."""
    api.customresourcedefinitions.create(crd)
    api.customresourcedefinitions.wait(crd["metadata"]["name"], _is_established)
    spec = crd["spec"]
    common = spec["names"]["plural"], spec["names"]["kind"], spec["scope"] == "Namespaced"
    return [Resource(api, f"{spec['group']}/{version['name']}", *common) for version in spec["versions"]]


def _is_established(crd):
    return ("Established", "True") in [(c["type"], c["status"]) for c in crd["status"]["conditions"] or []]


def name_of(resource):
    """The name of a custom resource's definition."""
    return f"{resource.plural}.{resource.api_version.partition('/')[0]}"


def store_as(resource):
    """Makes the resource's version the storage version."""

    def change(crd):
        for version in crd["spec"]["versions"]:
            version["storage"] = resource.api_version.endswith(f"/{version['name']}")

    resource.api.customresourcedefinitions.update(name_of(resource), change)
