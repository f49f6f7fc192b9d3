#!/usr/bin/env bash
# Installs the Debian packages that are missing: `install.sh build|run|lint|test ...`.
# It never removes a package: what conflicts with an installed one is an error.
set -euo pipefail
declare -A packages=(
    [network]="busybox-static socat bind9-dnsutils dnsmasq-base redis-server wireguard-tools wireguard-go"
    [browser]="chromium fonts-dejavu-core"
    [monitoring]="prometheus skopeo jq"
    [figures]="iperf3 dnsperf"
    [prove]="libfaketime strace"
    [bench]="etcd-server"
    [check]="etcd-server etcd-client nftables iproute2 busybox openssl curl"
    [dist]="jq umoci xz-utils"
    [image]="mmdebstrap skopeo"
    [cross-amd64]="g++-x86-64-linux-gnu qemu-user"
    [cross-arm64]="g++-aarch64-linux-gnu qemu-user"
    [fuzz]="libfuzzer-19-dev"
    [vm]="qemu-system-x86 kmod systemd python3 python3-pip"
    [build]="build-essential pkg-config libclang-dev protobuf-compiler libprotobuf-dev xz-utils ca-certificates tzdata"
    [run]="containerd runc containernetworking-plugins nftables iptables iproute2 busybox e2fsprogs curl kubernetes-client"
    [lint]="python3 python3-pip shellcheck"
    [test]="busybox-static openssl etcd-server etcd-client docker-registry python3 python3-pip nodejs npm unzip procps systemd dbus-daemon"
)
# Packages whose programs may come from elsewhere, such as Docker's containerd.io, which conflicts with
# Debian's containerd and runc. What counts is that the command runs.
declare -A probes=(
    [containerd]="containerd --version"
    [runc]="runc --version"
    [busybox]="busybox true"
    [kubernetes-client]="command -v kubectl"
    [python3-pip]="python3 -m pip --version"
    [nodejs]="node --version"
    [npm]="npm --version"
)
has() {
    local -a probe
    read -ra probe <<<"${probes[$1]:-false}"
    dpkg-query -W -f '${Status}' "$1" 2>/dev/null | grep -q 'install ok installed' ||
        PATH="$PATH:/usr/sbin:/sbin" "${probe[@]}" >/dev/null 2>&1
}
missing=()
for group in "$@"; do
    for package in ${packages[$group]}; do
        # Of Debian's two builds, which conflict, the static one serves the tests, too.
        has "$package" || missing+=("${package/%busybox/busybox-static}")
    done
done
[ ${#missing[@]} -gt 0 ] || exit 0
sudo=""
if [ "$(id -u)" -ne 0 ]; then
    sudo=$(command -v sudo) || { echo "need root (or sudo) to install: ${missing[*]}" >&2; exit 1; }
fi
echo "installing: ${missing[*]}"
export DEBIAN_FRONTEND=noninteractive
log=$(mktemp)
trap 'rm -f "$log"' EXIT
# Services that these packages would start are not wanted: their programs are all that is used.
if ! { $sudo apt-get update -q && $sudo env RUNLEVEL=1 DEBIAN_FRONTEND=noninteractive \
    apt-get install -y -q --no-remove --no-install-recommends "${missing[@]}"; } >"$log" 2>&1; then
    tail -n 30 "$log" >&2
    echo "nothing was removed; to go on, install these yourself: ${missing[*]}" >&2
    exit 1
fi
