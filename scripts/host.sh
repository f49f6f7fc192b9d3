# shellcheck shell=bash
# Sourced: what this machine is, and what it allows.
[ "$(uname -s)" = Linux ] || { echo "Kijabi builds and runs only on Linux; use a Linux VM or container" >&2; exit 1; }
source "$(dirname "${BASH_SOURCE[0]}")/path.sh"

# With the terminal as its input, sudo would keep Ctrl-C from the script.
as_root() { if [ "$EUID" -eq 0 ]; then "$@"; else sudo "$@" </dev/null; fi; }

can_be_root() {
    [ "$EUID" -eq 0 ] || sudo -n true 2>/dev/null || { [ -t 0 ] && command -v sudo >/dev/null && sudo -v; }
}

require_version() { # LANGUAGE VERSION PROGRAM ADDRESS
    local found
    found=$("$3" --version 2>/dev/null | cut -d' ' -f2) || true
    if ! printf '%s\n' "$2" "$found" | sort -VC; then
        echo "this needs $1 $2 or newer on the path (found: ${found:-none}); see $4" >&2
        exit 1
    fi
}

require_rust() { require_version Rust "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)" cargo https://rustup.rs; }
require_python() { require_version Python "$(<.python-version)" python3 https://www.python.org/downloads; }

# Prints why root cannot run containers here, or nothing if it can.
container_obstacle() {
    local held file
    held=0x$(as_root sed -n 's/^CapEff:\s*//p' /proc/self/status)
    ((held >> 21 & 1)) || { echo "no CAP_SYS_ADMIN"; return; }
    ((held >> 12 & 1)) || { echo "no CAP_NET_ADMIN"; return; }
    as_root unshare --mount --net true 2>/dev/null || { echo "unshare cannot create namespaces"; return; }
    for file in /sys/fs/cgroup/{,memory/}cgroup.procs; do
        if as_root test -w "$file"; then return; fi
    done
    echo "no writable /sys/fs/cgroup"
}

# Downloads packages into the working directory, without root: download_debs PACKAGE...
download_debs() {
    apt-get download -qq "$@" >/dev/null 2>&1 && return
    # The machine's package lists are missing or outdated.
    mkdir -p lists/partial
    printf '%s\n' "Dir::State::Lists \"$PWD/lists\";" "Dir::Cache \"$PWD\";" '#clear APT::Update;' >apt.conf
    apt-get -c apt.conf -qq update >apt.log 2>&1 || true
    apt-get -c apt.conf -qq download "$@" >>apt.log 2>&1 || { tail -n 5 apt.log >&2; return 1; }
}

is_debian() { grep -qsx ID=debian /etc/os-release; }
is_debian_12() { is_debian && grep -qsx VERSION_CODENAME=bookworm /etc/os-release; }
