# shellcheck shell=bash disable=SC2034
# Sourced: the architecture that packages are made for, which is KIJABI_ARCH (amd64, arm64) or this
# machine's. Sets `arch`, Rust's `triple`, and for another architecture the `tools` prefix of GCC and
# the `emulator` for its programs.
arch=${KIJABI_ARCH:-$(dpkg --print-architecture)}
case $arch in
    amd64) machine=x86_64 ;;
    arm64) machine=aarch64 ;;
    *) echo "KIJABI_ARCH must be amd64 or arm64, not $arch" >&2; exit 1 ;;
esac
triple=$machine-unknown-linux-gnu tools='' emulator=()
if [ "$arch" != "$(dpkg --print-architecture)" ]; then
    "$(dirname "${BASH_SOURCE[0]}")/install.sh" "cross-$arch" >&2
    tools=$machine-linux-gnu-
    emulator=("qemu-$machine")
fi
