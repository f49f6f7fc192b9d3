# shellcheck shell=bash
# Sourced: the cores, memory and disk that a build may use, by the machine and the cgroups of this process.

# What the build's largest compiler takes, and the whole build with one job.
JOB_MIB=2000 BUILD_MIB=2500

# The directories of this process's cgroup and its parents, in cgroup v2 and for this controller of v1.
cgroups() {
    local controllers path
    while IFS=: read -r _ controllers path; do
        [[ -z $controllers || ,$controllers, == *",$1,"* ]] || continue
        while echo "/sys/fs/cgroup/$controllers$path" && [[ $path == /* ]]; do path=${path%/*}; done
    done </proc/self/cgroup
}

smallest() { grep -xE '[0-9]+' | sort -n | sed -n 1p; }

cores() {
    local group quota period
    {
        nproc
        while read -r group; do
            read -r quota period < <(cat "$group"/cpu.{max,cfs_quota_us,cfs_period_us} 2>/dev/null | xargs)
            [[ $quota != [1-9]* ]] || echo $(((quota + period - 1) / period))
        done < <(cgroups cpu)
    } | smallest
}

memory_mib() {
    local group bytes
    bytes=$({
        echo $(($(sed -n 's/^MemAvailable: *\([0-9]*\).*/\1/p' /proc/meminfo) << 10))
        while read -r group; do
            cat "$group"/memory.{max,high,limit_in_bytes} 2>/dev/null || true
        done < <(cgroups memory)
    } | smallest)
    echo $((bytes >> 20))
}

# CARGO_BUILD_JOBS as cargo reads it, or else as many compilers as cores and memory allow.
build_jobs() {
    local jobs=${CARGO_BUILD_JOBS:-default}
    if [ "$jobs" = default ]; then
        jobs=$(printf '%s\n' "$(cores)" $((($(memory_mib) - BUILD_MIB + JOB_MIB) / JOB_MIB)) | smallest)
    elif ! [[ $jobs =~ ^-?[1-9][0-9]*$ ]]; then
        echo "CARGO_BUILD_JOBS must be a number other than 0, not '$jobs'" >&2
        return 1
    elif ((jobs < 0)); then
        jobs=$(($(cores) + jobs))
    fi
    echo $((jobs > 1 ? jobs : 1))
}

# The path, or else its closest ancestor that exists.
nearest() { if [ -e "$1" ]; then echo "$1"; else nearest "$(dirname "$1")"; fi; }

# Ends the script unless a directory has room: require_disk MIB DIRECTORY VARIABLE-THAT-NAMES-IT
require_disk() {
    local free
    free=$(($(df --block-size=1M --output=avail "$(nearest "$2")" | tail -n 1)))
    if ((free < $1)); then
        echo "this needs $1 MiB of disk in $2, and $free are free; $3 names another place" >&2
        exit 1
    fi
}

# Ends the script unless a build fits that fills the target directory with this many MiB.
require_room() {
    local target=${CARGO_TARGET_DIR:-$HOME/.cache/kijabi/target} memory used
    memory=$(memory_mib)
    if ((memory < BUILD_MIB)); then
        echo "a build needs $BUILD_MIB MiB of memory, and $memory are available; with swap, CARGO_BUILD_JOBS=1 tries anyway" >&2
        [ -n "${CARGO_BUILD_JOBS:-}" ] || [ -x "$target/debug/kijabi" ] || exit 1
    fi
    used=$(du -sm "$target/debug" 2>/dev/null | cut -f1) || true
    require_disk $(($1 - used)) "$target" CARGO_TARGET_DIR
    [ ! -x "$target/debug/kijabi" ] || return 0
    require_disk 700 "${CARGO_HOME:-$HOME/.cargo}" CARGO_HOME
    require_disk 200 "$HOME/.cache" HOME
    require_disk 400 "${TMPDIR:-/tmp}" TMPDIR
}
