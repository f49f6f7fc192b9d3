"""The code reads objects as JSON, so the compiler does not notice a field that is misspelt or renamed."""

import re

from tools.kubernetes_update import ROOT, TABLE, read_table

ACCESSORS = "get_or_null text list int int_opt flag has entries size default_to default_text put drop_field"
ACCESSORS += " child child_if items_mut copy_field"
LOOKUP = re.compile(rf'[\w\])?]\["([a-z]\w*)"\]|\.(?:{ACCESSORS.replace(" ", "|")})\(\s*"([a-z]\w*)"')
# Files that mostly read other JSON than Kubernetes' built-in kinds.
OTHER_FILES = re.compile(
    r"[/_](tests|e2e|openapi|addons|authn|history|console|session)\b|outbound/credentials|/lifecycle/"
)
# Keys of maps, and fields of configuration files, metrics and the program's own documents.
OTHER_NAMES = (
    "cpu kubernetes matchContains matchScopes memory owners password pretty serverRelativeURL windowSeconds"
    " account before last now recovered release trimmed unreached"
    # A CustomResourceDefinition as Kubernetes stores it, in v1beta1.
    " validation webhookClientConfig"
)


def test_the_fields_that_the_code_looks_up_are_in_the_schema():
    known = {item.rpartition(".")[2] for item in read_table(TABLE.read_text())} | set(OTHER_NAMES.split())
    found = set()
    for file in ROOT.glob("controlplane/*/src/**/*.rs"):
        if not OTHER_FILES.search(path := str(file.relative_to(ROOT))):
            code = file.read_text().partition("#[cfg(test)]\nmod tests {")[0]
            found |= {(path, "".join(groups)) for groups in LOOKUP.findall(code)}
    assert len(found) > 1500
    unknown = sorted(it for it in found if it[1] not in known)
    assert not unknown, str(unknown)
