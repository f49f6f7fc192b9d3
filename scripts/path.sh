# shellcheck shell=bash
# Sourced: puts the programs that install.sh has unpacked on the path.
KIJABI_PROGRAMS="$HOME/.cache/kijabi/programs"
# Last, so that installed programs win. Debian keeps nft outside a user's path.
[[ :$PATH: == *":$KIJABI_PROGRAMS/bin:"* ]] || export PATH="$PATH:/usr/sbin:/sbin:$KIJABI_PROGRAMS/bin"
