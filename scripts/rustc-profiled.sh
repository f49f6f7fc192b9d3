#!/bin/sh
# Cargo's wrapper of rustc: a release build is optimised by the profile in kijabi/, if it is this compiler's.
# Cargo itself can neither give a flag to release builds alone nor name a file relative to the workspace.
rustc=$1
shift
case " $* " in
    *"/release/deps "*) ;;
    *) exec "$rustc" "$@" ;;
esac

# The profile knows a function by its symbol, which holds a hash of the crate's `metadata`. Cargo's value
# changes with every dependency, feature and setting; this one changes only with a library's own version.
case $CARGO_PKG_NAME in
    kijabi*) identity=$CARGO_PKG_NAME ;;
    *) identity=$CARGO_PKG_NAME-$CARGO_PKG_VERSION ;;
esac
for argument; do
    shift
    case $argument in
        metadata=*) set -- "$@" "metadata=$identity" ;;
        *) set -- "$@" "$argument" ;;
    esac
done

# Crates at the level `z` are never hot, and would only grow.
case " $* " in
    *profile-generate* | *profile-use=*) exec "$rustc" "$@" ;;
    *" opt-level="[s2]" "*) profile=${0%/scripts/*}/kijabi/rustc-$("$rustc" -V | cut -d ' ' -f 2).profdata ;;
    *) exec "$rustc" "$@" ;;
esac
[ -f "$profile" ] || exec "$rustc" "$@"

# A function that has changed since is compiled like one that did not run.
llvm="-no-pgo-warn-mismatch"
# Much is inlined where the profile is hot, and little elsewhere: the defaults would add 5 MB.
llvm="$llvm -force-remove-attribute=optsize -align-all-functions=1 -hot-callsite-threshold=1000"
llvm="$llvm -inline-threshold=50 -inlinehint-threshold=75 -inlinecold-threshold=45"
# The parts of a function that never ran get a section of their own, which need not be resident.
llvm="$llvm -enable-split-machine-functions -mfs-psi-cutoff=0"
exec "$rustc" "$@" "-Cprofile-use=$profile" "-Cllvm-args=$llvm" -Cforce-unwind-tables=no
