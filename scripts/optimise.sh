#!/usr/bin/env bash
# The same as `make dist KIJABI_PGO=1`; see docs/design/building.md.
set -euo pipefail
for step; do
    case $step in
        profile) ;;
        order) echo "there is no separate step 'order': the profile also orders the code" >&2 ;;
        *) echo "usage: scripts/optimise.sh [profile] [order]" >&2; exit 2 ;;
    esac
done
exec make -C "$(dirname "$0")/.." dist KIJABI_PGO=1
