#!/usr/bin/env bash
# Provides what is missing of these groups of packages: `install.sh build|run|lint|test ...`.
# It starts and enables no service, and never removes a package: a conflict is an error.
set -euo pipefail
source "$(dirname "$0")/host.sh"
source "$(dirname "$0")/packages.sh"
fail() { echo "$1" >&2; exit 1; }

has() {
    case $(dpkg-query -W -f '${Status}' "$1" 2>/dev/null) in
        *' ok installed') ;;
        # An interrupted run has left it.
        *' unpacked' | *' half-'*) false ;;
        *) probe "$1" >/dev/null 2>&1 ;;
    esac
}

# The units to leave alone: those that are enabled, and those of other packages than the arguments.
other_units() {
    find /etc/systemd -path '*.wants/*' -printf '%f\n'
    find /lib/systemd/{system,user}/ -maxdepth 1 -printf '%f\n' | grep -vxFf <(dpkg-query -L "$@" | sed 's,.*/,,')
}

# Debian enables the units of a new package. This takes that back, and leaves all other units alone.
disable_new_units() {
    local link unit
    for link in /etc/systemd/{system,user}/*.wants/*; do
        [ -L "$link" ] || continue
        unit=$(basename "$(readlink "$link")")
        if any_exists /lib/systemd/{system,user}/"$unit" && ! grep -qxF -- "$unit" "$work/units"; then as_root rm "$link"; fi
    done
}

# Logs its input, and prints a dot for every tenth line. After Ctrl-C, it lets dpkg finish.
show_progress() {
    local lines=0
    trap '' INT
    tee "$work/log" | while read -r _; do ((++lines % 10)) || printf .; done
    echo
}

install_packages() {
    can_be_root || fail "installing packages needs root or sudo; have this run, then try again: $manager install $*"
    echo "installing with $manager: $*"
    if [ "$manager" = dnf ]; then
        as_root dnf install -y --setopt=install_weak_deps=False "$@"
    else
        other_units "$@" >"$work/part" 2>/dev/null || true
        mv "$work/part" "$work/units"
        # One broken source must not keep the others from being used.
        as_root apt-get update -q || true
        # With SYSTEMD_OFFLINE, systemctl ignores the packages' requests to start their units.
        # Ubuntu's needrestart would restart other services.
        as_root env NEEDRESTART_SUSPEND=1 SYSTEMD_OFFLINE=1 RUNLEVEL=1 DEBIAN_FRONTEND=noninteractive \
            apt-get install -y -q --no-remove --no-install-recommends "$@"
    fi </dev/null 2>&1 | show_progress || {
        tail -n 30 "$work/log" >&2
        fail "nothing was removed; to go on, install these yourself: $*"
    }
    printf '%s\n' "$@" >>"$KIJABI_PROGRAMS/installed"
}

unpack_packages() {
    local package
    echo "unpacking into $KIJABI_PROGRAMS: $*"
    cd "$work"
    download_debs "$@" || fail "cannot download these; put their programs on the path: $*"
    for package; do
        dpkg-deb --extract "$package"_*.deb tree
        # Tests install it on machines of their own.
        mv "$package"_*.deb "$KIJABI_PROGRAMS/$package.deb"
    done
    # From Debian 13 on, that package only depends on this one.
    if [[ " $* " == *" kubernetes-client "* && ! -e tree/usr/bin/kubectl ]]; then
        download_debs kubectl || fail "cannot download kubectl; put it on the path"
        dpkg-deb --extract kubectl_*.deb tree
    fi
    mv tree/usr/bin/* "$KIJABI_PROGRAMS/bin/"
}

missing=()
for group; do
    listed=$(packages "$group")
    for package in $listed; do
        has "$package" && continue
        # Of Debian's two builds, which conflict, the static one serves the tests, too.
        package=${package/%busybox/busybox-static}
        [[ " ${missing[*]} " == *" $package "* ]] || missing+=("$package")
    done
done
[ ${#missing[@]} -gt 0 ] || exit 0

to_install=() to_unpack=()
if command -v apt-get >/dev/null; then
    manager=apt-get
    for package in "${missing[@]}"; do
        case $package in
            etcd-server | docker-registry | prometheus) to_unpack+=("$package") ;;
            # Its program is a link into the other package.
            redis-server) to_unpack+=(redis-server redis-tools) ;;
            etcd-client | kubernetes-client)
                if can_be_root; then to_install+=("$package"); else to_unpack+=("$package"); fi
                ;;
            *) to_install+=("$package") ;;
        esac
    done
elif command -v dnf >/dev/null; then
    manager=dnf
    for package in "${missing[@]}"; do to_install+=("$(fedora_name "$package")"); done
else
    fail "found neither apt-get nor dnf; install your distribution's equivalents of Debian's ${missing[*]}"
fi

mkdir -p "$KIJABI_PROGRAMS/bin"
# On the same file system, so that a program appears whole.
work=$(mktemp -d -p "$KIJABI_PROGRAMS")
trap '[ ! -e "$work/units" ] || disable_new_units; rm -rf "$work"' EXIT
trap 'exit 130' INT
[ ${#to_install[@]} -eq 0 ] || install_packages "${to_install[@]}"
[ ${#to_unpack[@]} -eq 0 ] || unpack_packages "${to_unpack[@]}"
