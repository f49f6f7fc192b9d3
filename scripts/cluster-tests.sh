#!/usr/bin/env bash
# Runs the tests in tests/cluster against a lab; tests/cluster/README.md has the usage.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
cd "$root"
source scripts/host.sh
require_python
cd tests/cluster
export KIJABI_LAB="${KIJABI_LAB:-t$$}" KIJABI_LAB_DATA="${KIJABI_LAB_DATA:-/tmp/kj-lab}"
source "$root/scripts/resources.sh"
case ${1:-} in
    down | exec | python | format | lint) : "${KIJABI_BINARY:=${CARGO_TARGET_DIR:-$HOME/.cache/kijabi/target}/debug/kijabi}" ;;
    *) KIJABI_BINARY=${KIJABI_BINARY:-$("$root/scripts/build.sh")} ;;
esac
export KIJABI_BINARY
folder="$KIJABI_LAB_DATA/$KIJABI_LAB"
listing="${KIJABI_CONFORMANCE:-}"

packages="${KIJABI_CLIENTS:-$HOME/.cache/kijabi/clients}/python-tests-$({ python3 --version; cat requirements.txt; } | sha256sum | cut -c1-8)"
if [ ! -d "$packages" ]; then
    python3 -m pip install -q --disable-pip-version-check --root-user-action=ignore --no-warn-conflicts \
        --target "$packages.$$" -r requirements.txt
    mv -T "$packages.$$" "$packages"
fi
export PYTHONPATH="$packages" PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 RUFF_NO_CACHE=true

# Only the network is the master's: a machine that a test restarts must see this machine's mounts.
on_master() {
    KUBECONFIG="$folder/m-k8s/admin.conf" PATH="$folder/bin:$PATH" nsenter "--net=/run/netns/$KIJABI_LAB-m-k8s" "$@"
}

up() {
    "$root/scripts/install.sh" network browser monitoring
    # Now: the tests have no route to a mirror. `cargo metadata` needs crates that no build downloads.
    "$root/scripts/runtime.sh" >/dev/null
    cargo fetch --locked --quiet
    "$root/scripts/lab.sh" up --workers 2 --families 4,6 | grep 'is up'
    mkdir "$folder/.registry"
    cat >"$folder/.registry/config.yml" <<TEXT
version: 0.1
log: {level: error, accesslog: {disabled: true}}
storage: {filesystem: {rootdirectory: $folder/.registry/data}}
http: {addr: "192.168.1.1:5000"}
TEXT
    nsenter "--net=/run/netns/$KIJABI_LAB-lan" setsid --fork docker-registry serve "$folder/.registry/config.yml" \
        >"$folder/.registry/log" 2>&1 </dev/null
    on_master python3 -m harness.images
}

down() {
    [ -d "$folder" ] || return 0
    local name data
    # An interrupted pytest kills its workers before they have removed their tests' own labs.
    touch "$folder/.labs"
    while read -r name data; do
        [ -d "$data/$name" ] || continue
        KIJABI_LAB=$name KIJABI_LAB_DATA=$data "$root/scripts/lab.sh" destroy </dev/null ||
            echo "WARNING: $data/$name stays" >&2
    done <"$folder/.labs"
    ip netns pids "$KIJABI_LAB-lan" | xargs -r kill -9
    "$root/scripts/lab.sh" destroy
}

run() {
    local failed=0 empty=0 extent=full argument
    # Any argument that does more than shape the output may leave tests out.
    for argument in "$@"; do
        [[ $argument =~ ^(--(durations|tb|color).*|-r.*|-[qvsx]+|[0-9]+)$ ]] || extent=partial
    done
    export KIJABI_RESULTS=${KIJABI_RESULTS:-$folder/.results-$$} KIJABI_OWN_LABS=$folder/.labs
    : >"$KIJABI_RESULTS"
    # pytest handles the signal, so without this the second pass would start.
    trap 'exit 130' INT
    # pytest exits with 5 if it selected no test, which may be so in one of the two passes.
    pass() {
        on_master python3 -m pytest -q -p xdist.plugin -p pytest_timeout "$@" ||
            if [ $? -eq 5 ]; then empty=$((empty + 1)); else failed=1; fi
    }
    # The tests mostly wait, but all share the lab's two nodes.
    pass --serial=no -n "${KIJABI_JOBS:-$(($(cores) < 4 ? 3 * $(cores) : 12))}" --dist loadfile "$@"
    pass --serial=only "$@"
    if [ -n "${KIJABI_STAGE:-}" ]; then
        : # A stage of its own counts the conformance tests of all parts.
    elif [ -r "$listing" ]; then
        python3 -m harness.report "$KIJABI_RESULTS" "$listing" "$extent" || failed=1
    else
        echo "SKIPPED the count of conformance behaviours: set KIJABI_CONFORMANCE to Kubernetes' conformance.yaml"
    fi
    if grep -H -A2 'panicked at' "$folder"/*/data/kijabi.log; then failed=1; fi
    [ "$failed" -eq 0 ] && [ "$empty" -lt 2 ]
}

case ${1:-} in
    up) down; up ;;
    down) down ;;
    exec) on_master "${@:2}" ;;
    tool) PATH="$(dirname "$KIJABI_BINARY"):$PATH" PYTHONPATH="$packages:$root/tests" python3 -m "tools.$2" "${@:3}" ;;
    alone)
        PATH="$(dirname "$KIJABI_BINARY"):$PATH" python3 -m pytest -q -p xdist.plugin -p pytest_timeout \
            -n "${KIJABI_JOBS:-$(($(cores) < 4 ? 3 : 6))}" --dist loadfile "${@:2}"
        ;;
    python) echo "PYTHONPATH=${packages@Q} PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 $(python3 -c 'import sys; print(sys.executable)')" ;;
    format) cd .. && "$packages/bin/ruff" format -q && "$packages/bin/ruff" check -q --fix ;;
    lint)
        cd ..
        "$packages/bin/ruff" format -q --check
        "$packages/bin/ruff" check -q
        python3 -m mypy
        ;;
    *)
        if [ ! -d "$folder" ]; then
            trap down EXIT
            up
        elif ! cmp -s "$KIJABI_BINARY" "$folder/bin/kijabi"; then
            echo "WARNING: the lab $KIJABI_LAB runs another build; 'cluster-tests.sh up' replaces it" >&2
        fi
        run "$@"
        ;;
esac
