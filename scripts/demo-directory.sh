# shellcheck shell=bash disable=SC2034
# Sourced by up.sh and down.sh: the demo's data directory, and whether `make up` made what is in it.
system_data=/var/lib/kijabi
user_data="${XDG_STATE_HOME:-$HOME/.local/state}/kijabi"

# Sets `data`, to KIJABI_DATA or else the argument, and the paths in it.
use_directory() {
    data=${KIJABI_DATA:-$1}
    # zsh and dash leave the tilde in an argument of make.
    data=$(realpath -m "${data/#\~\//$HOME/}")
    program="$data/bin/kijabi"
    # Created only in an unused directory. Once the cluster has a CA, this is a copy of its certificate:
    # after `kijabi reset`, another cluster may come to live beside the marker.
    marker="$data/bin/made-by-make-up"
}

needs_root=false
as_owner() { if $needs_root; then as_root "$@"; else "$@"; fi; }

# Whether it has no files, apart from the two that `kijabi reset` leaves of a demo.
is_unused() {
    local files
    as_owner test -e "$data" || return 0
    files=$(as_owner find "$data" -name lost+found -prune -o ! -type d -printf '/%P\n') || return 1
    [ -z "$files" ] || as_owner test -e "$marker" || return 1
    ! grep -qvxE '(/bin/(kijabi|made-by-make-up))?' <<<"$files"
}

is_ours() {
    as_owner test -e "$marker" -a ! -e "$data/machine.yaml" || return 1
    as_owner test ! -s "$marker" || as_owner cmp -s "$marker" "$data/pki/ca.crt" || is_unused
}
