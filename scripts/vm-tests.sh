#!/usr/bin/env bash
# Runs tests/cluster/vm in an emulated x86-64 machine with Debian's kernel and systemd, for what the
# kernel of a build machine often lacks: cgroup v2, AppArmor, NFS, SCTP and online ext4 resizing.
# With KIJABI_DIST, the directory of `make dist`, it also runs the image of a whole cluster in Docker.
# KIJABI_OLDER_BINARY is the release that the upgrade from packages begins with.
#
#   KIJABI_BINARY=path/to/kijabi scripts/vm-tests.sh [PYTEST ARGUMENTS]
#
# With KIJABI_VM_WORKER=1 the guest joins a lab's master that is not emulated, so a stripped debug build
# is fast enough. Otherwise it has no network.
# Its root is this machine's, read-only, below an overlay. The kernel and
# the guest's packages are unpacked in a cache directory, not installed.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
binary=$(realpath -e "${KIJABI_BINARY:-${CARGO_TARGET_DIR:-$HOME/.cache/kijabi/target}/release/kijabi}")
packages=(apparmor nfs-kernel-server docker.io crun)
cache="$HOME/.cache/kijabi/vm-$(sha256sum <<<"${packages[*]}" | cut -c1-8)"
work=$(mktemp -d)
lab() { KIJABI_LAB=vm$$ KIJABI_LAB_DATA=$work KIJABI_BINARY=$binary "$root/scripts/lab.sh" "$@"; }
trap '[ ! -d "$work/vm$$" ] || lab destroy; rm -rf "$work" "$cache.$$"' EXIT
qemu=(qemu-system-x86_64 -nic none)

unpack_packages() {
    local tree="$cache.$$" kernel name
    mkdir -p "$work/debs/partial" "$tree"/usr/{bin,sbin,lib}
    ln -s usr/{bin,sbin,lib} "$tree"
    chmod 755 "$work" && chown -R _apt "$work/debs"
    apt-get update -qq
    kernel=$(apt-cache depends linux-image-amd64 | grep -o 'linux-image-[0-9].*')
    (cd "$work/debs" && apt-get download -qq "$kernel")
    apt-get install -qq --download-only --no-install-recommends -o "Dir::Cache::archives=$work/debs" \
        "${packages[@]}"
    for name in "$work"/debs/*.deb; do
        dpkg-deb --fsys-tarfile "$name" | tar -x --keep-directory-symlink -C "$tree"
    done
    depmod -b "$tree" "$(ls "$tree/lib/modules")"
    mv -T "$tree" "$cache"
}

start_master() {
    local lan=(nsenter "--net=/run/netns/vm$$-lan") master="$work/vm$$/m-k8s"
    lab up --workers 0
    "${lan[@]}" ip tuntap add guest mode tap
    "${lan[@]}" ip link set guest master lan up
    install -D -t "$work/disk/upper/master" "$master/admin.conf"
    lab exec m-k8s kijabi token create --print-join-command --data-dir "$master/data" >"$work/disk/upper/master/join"
    qemu=("${lan[@]}" qemu-system-x86_64 -nic "tap,ifname=guest,script=no,downscript=no,model=virtio-net-pci")
}

build_initramfs() {
    local tree="$work/initramfs" version module
    version=$(ls "$cache/lib/modules")
    mkdir -p "$tree"/{bin,dev,proc,host,packages,disk,guest}
    cp /bin/busybox "$tree/bin"
    cp "$root/tests/cluster/vm/init" "$tree"
    modprobe -d "$cache" -S "$version" --show-depends -a virtio_pci virtio_blk virtio_net 9pnet_virtio 9p crc32c_generic ext4 overlay |
        awk '$1 == "insmod" && !seen[$2]++ { print $2 }' | while read -r module; do
        cp "$module" "$tree"
        basename "$module"
    done >"$tree/modules"
    (cd "$tree" && find . | busybox cpio -o -H newc >"$work/initrd" 2>/dev/null)
}

# `upper` on the guest's disk is the writable layer of its root.
build_disk() {
    local upper="$work/disk/upper" python runtime
    install -D "$binary" "$upper/usr/bin/kijabi"
    install -Dm644 -t "$upper/etc/systemd/system" "$root/tests/cluster/vm/tests.service"
    runtime=$("$root/scripts/runtime.sh" --with-crun)
    install -D /dev/stdin "$upper/etc/default/kijabi" <<<"PATH=${runtime:+$runtime:}/usr/local/bin:/usr/sbin:/usr/bin"
    python=$("$root/scripts/cluster-tests.sh" python)
    local dist=${KIJABI_DIST:-} older=${KIJABI_OLDER_BINARY:-}
    echo "cd ${root@Q}/tests/cluster && KIJABI_DIST=${dist@Q} KIJABI_OLDER_BINARY=${older@Q} $python -m pytest -v --color=no -p pytest_timeout vm ${*@Q}" >"$upper/tests.sh"
    mkfs.ext4 -q -d "$work/disk" "$work/disk.img" 4G >/dev/null
}

"$root/scripts/install.sh" run network vm
[ -d "$cache" ] || unpack_packages
build_initramfs
[ -z "${KIJABI_VM_WORKER:-}" ] || start_master
build_disk "$@"
share=security_model=none,readonly=on,multidevs=remap
timeout --foreground "${KIJABI_VM_SECONDS:-3600}" "${qemu[@]}" -accel tcg -smp 1 -m 3G \
    -nodefaults -display none -serial stdio -no-reboot -kernel "$cache"/boot/vmlinuz-* -initrd "$work/initrd" \
    -append "console=ttyS0 quiet panic=-1 mitigations=off fstab=no systemd.unit=tests.service" \
    -drive "file=$work/disk.img,format=raw,if=virtio,cache=unsafe" \
    -virtfs "local,path=/,mount_tag=host,$share" -virtfs "local,path=$cache,mount_tag=packages,$share" \
    </dev/null | tee "$work/console"
grep -q '^vm-tests: success' "$work/console"
