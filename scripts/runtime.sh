#!/usr/bin/env bash
# Prints a folder to put first in PATH for containerd 2 and runc 1.2, or nothing if PATH has them.
# Debian 12 and 13 have neither, so they come from a later suite on the mirror that apt already uses.
# They are unpacked in a cache folder, with that suite's C library. Nothing is installed.
# KIJABI_RUNTIME_SUITE names the suite, or is `none`.
# With --with-crun it has crun too: that of Debian 12 refuses what containerd 2 asks of it.
set -euo pipefail
suite="${KIJABI_RUNTIME_SUITE:-forky}"
cache="$HOME/.cache/kijabi/runtime-$suite"
programs=(containerd containerd-shim-runc-v2 ctr runc)
packages=(containerd runc libc6 libseccomp2 patchelf libstdc++6 libgcc-s1)
if [ "${1:-}" = --with-crun ]; then
    cache+=-crun programs+=(crun) packages+=(crun libblake3-0 libcap2 libjson-c5 libsystemd0)
fi

at_least() { # program version
    local found
    found=$("$1" --version | grep -Po ' v?\K\d+\.\d+' | sed -n 1p) && dpkg --compare-versions "$found" ge "$2"
}

new_enough() { # folder with its slash, or nothing for PATH
    at_least "${1}containerd" 2.0 && at_least "${1}runc" 1.2 &&
        { [ "${programs[-1]}" != crun ] || at_least "${1}crun" 1.15; }
}

if [ "$suite" = none ] || new_enough "" 2>/dev/null; then exit 0; fi
mkdir -p "${cache%/*}"
exec {lock}<"${cache%/*}"
flock "$lock"
if new_enough "$cache/bin/" 2>/dev/null; then
    echo "$cache/bin"
    exit
fi

work=$(mktemp -d)
finish() {
    if [ $? -ne 0 ]; then
        rm -rf "$cache" "$cache.part"
        echo "cannot get containerd 2 and runc 1.2 from Debian $suite through this machine's apt mirror:" \
            "put them first in PATH, or name another suite in KIJABI_RUNTIME_SUITE" >&2
    fi
    rm -rf "$work"
}
trap finish EXIT
cd "$work"

# Proxies and credentials remain the machine's. Sources, lists, pins and hooks do not.
mkdir -p lists/partial none
cat >apt.conf <<TEXT
Dir::Etc { SourceList "$work/sources.list"; SourceParts "$work/none"; };
Dir::Etc { Preferences "$work/none/none"; PreferencesParts "$work/none"; };
Dir::State::Lists "$work/lists";
Dir::Cache "$work";
Acquire::Languages "none";
#clear APT::Update;
#clear APT::Default-Release;
TEXT
# apt downloads as the user _apt if it can.
chmod 755 .
if [ "$(id -u)" -eq 0 ]; then chown _apt .; fi

mirrors() {
    # shellcheck disable=SC2016 # apt expands them
    apt-get indextargets --no-release-info --format '$(RELEASE) $(REPO_URI)' 'Identifier: Packages' 'Component: main' |
        awk -v own="$(source /etc/os-release && echo "${VERSION_CODENAME:-}")" \
            '($1 == own || $1 ~ /^(old)*stable$/) && !seen[$2]++ { print $2 }'
}

download() { # package...
    local mirror keys=/usr/share/keyrings/debian-archive-keyring.gpg
    for mirror in $(mirrors); do
        echo "deb [signed-by=$keys target=Packages arch=$(dpkg --print-architecture)] $mirror $suite main" >sources.list
        if apt-get -c apt.conf -qq --error-on=any --no-allow-insecure-repositories update; then
            apt-get -c apt.conf -qq download "${@/%//$suite}"
            return
        fi
    done
    return 1
}

download "${packages[@]}" >&2
for package in *.deb; do dpkg -x "$package" tree; done
rm -rf "$cache" "$cache.part"
mkdir -p "$cache.part/bin"
mv tree/usr/lib/*-linux-gnu* "$cache.part/lib"
cp "${programs[@]/#/tree/usr/bin/}" "$cache.part/bin"
# runc starts itself anew with an empty environment, so a wrapper could not give it these libraries.
loader=$(basename "$cache.part"/lib/ld-linux*)
patchelf() { "$cache.part/lib/$loader" --library-path "$cache.part/lib" tree/usr/bin/patchelf "$@"; }
for program in "$cache.part"/bin/*; do
    if patchelf --print-interpreter "$program" >/dev/null 2>&1; then
        patchelf --set-interpreter "$cache/lib/$loader" --set-rpath "$cache/lib" "$program"
    fi
done
mv -T "$cache.part" "$cache"
new_enough "$cache/bin/"
echo "$cache/bin"
