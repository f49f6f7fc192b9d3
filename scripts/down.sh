#!/usr/bin/env bash
# Stops the cluster of `make up` and removes everything it made. Twice in a row is fine.
set -euo pipefail
cd "$(dirname "$0")/.."
data="${KIJABI_DATA:-/var/lib/kijabi}"
as_root() { if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo --preserve-env=KIJABI_DATA "$@"; fi; }
if ! as_root test -e "$data"; then
    echo "nothing to remove: $data does not exist"
    exit 0
fi
if ! as_root test -x "$data/bin/kijabi"; then
    echo "nothing to remove: 'make up' did not make $data"
    exit 0
fi
# The file marks the directory as Kijabi's, also if the cluster never started.
as_root touch "$data/machine.lock"
as_root "$data/bin/kijabi" reset --force --delete-volumes --data-dir "$data"
as_root rm "$data/bin/kijabi"
as_root rmdir --ignore-fail-on-non-empty "$data/bin" "$data"
echo "removed the cluster in $data"
