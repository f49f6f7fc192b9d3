# shellcheck shell=bash
# Sourced: the one GCC of a build, and a RocksDB that it can link. That is `cc` and `c++`, which cargo
# uses, or for another architecture those with the prefix `tools` of target.sh.
# Debian's native x86_64-linux-gnu-g++ may be another version than `c++`, with another libstdc++.

linker() { echo "${tools:+${tools}g}cc"; }
cxx() { if [ -n "${tools:-}" ]; then echo "${tools}g++"; else echo "${CXX:-c++}"; fi; }

# Whether all of a C++ archive links, with these flags: `can_link ARCHIVE FLAG...`. Prints why not.
can_link() (
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    LC_ALL=C "$(linker)" -xc - -xnone -Wl,--whole-archive "$1" -Wl,--no-whole-archive -Wl,--warn-unresolved-symbols \
        -lstdc++ -lm "${@:2}" -o "$work/program" <<<'int main(void) {}' 2>"$work/log" ||
        { tail -n 3 "$work/log" >&2 && return 1; }
    # Another crate provides LZ4, and the real link drops the code that names what RocksDB itself lacks.
    ! grep -o 'undefined \(reference\|symbol\).*' "$work/log" | grep -v 'LZ4_\|rocksdb::' | sed -n 1p | grep . >&2
)

# Whether a folder has a RocksDB that links: `has_rocksdb FOLDER FLAG...`. The answer is kept there.
has_rocksdb() {
    local library=$1/librocksdb.a checked
    [ -s "$library" ] || return 1
    checked="$("$(linker)" -print-file-name=libstdc++.a) $("$(linker)" -dumpversion) $(stat -Lc '%s %Y' "$library") ${*:2}"
    ! grep -sqxF -- "$checked" "$1/linked" || return 0
    can_link "$library" "${@:2}" || return 1
    [ ! -w "$1" ] || echo "$checked" >>"$1/linked"
}

# Fails unless the linker takes what the C++ compiler makes: `check_compilers FLAG...`.
check_compilers() (
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    # Its inlined code calls whatever its own libstdc++ has.
    "$(cxx)" -std=c++20 -O2 -fPIC -xc++ -c - -o "$work/probe.o" <<<'#include <string>
        void edit(std::string& text, const char* with) { text.replace(1, 2, with); }' &&
        "${tools:-}ar" crs "$work/probe.a" "$work/probe.o" && can_link "$work/probe.a" "$@" && return
    echo "$(linker) cannot link what $(cxx) compiles: they must be of one GCC, with its libstdc++" >&2
    false
)

# Prints the folder of a RocksDB that links with these flags, and builds one if there is none:
# `find_rocksdb FOLDER FLAG...`. With `rocksdb=any`, an unoptimised one serves too.
find_rocksdb() {
    local folder places=()
    # Cargo would not notice a library that is replaced, so that of another compiler gets a new folder.
    for folder in "$1" "$1/gcc-$("$(linker)" -dumpversion)"; do
        if has_rocksdb "$folder" "${@:2}"; then echo "$folder" && return; fi
        places+=("$folder${rocksdb:+/unoptimised}")
    done
    for folder in "${places[@]}"; do
        if [ ! -s "$folder/librocksdb.a" ]; then
            check_compilers "${@:2}" || return
            CXX=$(cxx) "$(dirname "${BASH_SOURCE[0]}")/rocksdb.sh" "$folder" ${rocksdb:+unoptimised} >&2 || return
        fi
        if has_rocksdb "$folder" "${@:2}"; then echo "$folder" && return; fi
        echo "$(linker) cannot link $folder/librocksdb.a, so it is not used" >&2
    done
    false
}
