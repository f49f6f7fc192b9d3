#!/usr/bin/env bash
# Adds the image of a whole cluster to the files of dist.sh: `cluster-image.sh [DIRECTORY]` (default: dist).
# It has the Debian package, and what that needs from the apt sources of this machine. No program of
# theirs runs, so KIJABI_ARCH may name another architecture. It needs root.
set -euo pipefail
cd "$(dirname "$0")/.."
umask 022
out=$(realpath "${1:-dist}")
source scripts/target.sh
scripts/install.sh dist image
package=$(echo "$out"/kijabi_*_"$arch".deb)
version=$(dpkg-deb --field "$package" Version | tr '~' -)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# apt downloads as the user _apt.
chmod 755 "$work"
root="$work/root"

suite=$(source /etc/os-release && echo "$VERSION_CODENAME")
# shellcheck disable=SC2016 # apt expands them
mapfile -t sources < <(apt-get indextargets --no-release-info --format 'deb $(REPO_URI) $(RELEASE) main' \
    'Identifier: Packages' 'Component: main' | grep -E " $suite(-updates|-security)? main" | sort -u)
needed=$(dpkg-deb --field "$package" Depends | sed 's/ *|[^,]*//g; s/ //g')
mmdebstrap --quiet --variant=extract "--architectures=$arch" \
    "--include=$needed,base-files,busybox-static,coreutils,dash,grep,kmod,mount,sed,tini,util-linux" \
    "$suite" "$root" "${sources[@]}"
dpkg-deb --fsys-tarfile "$package" | tar --extract --keep-directory-symlink --directory "$root"

# What the packages' own scripts would have done.
for program in {iptables,ip6tables}{,-save,-restore}; do ln -s xtables-nft-multi "$root/usr/sbin/$program"; done
cat "$root"/usr/share/ca-certificates/mozilla/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
echo root:x:0:0:root:/root:/bin/sh >"$root/etc/passwd"
echo root:x:0: >"$root/etc/group"
rm -rf "${root:?}"/{dev/*,etc/{apt,hostname,resolv.conf},usr/share/{info,locale,man},var/{cache,lib}/*}
install -D -m 0755 -t "$root/usr/local/bin" packaging/container/*

image="$work/image:$version"
umoci init --layout "$work/image"
umoci new --image "$image"
tar --create --sort=name --numeric-owner --directory "$root" . >"$work/layer.tar"
umoci raw add-layer --image "$image" --history.created_by="make dist" "$work/layer.tar"
umoci config --image "$image" --no-history --os=linux "--architecture=$arch" \
    --config.entrypoint={/usr/bin/tini,--,/usr/local/bin/start-cluster} \
    --config.env=PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin --config.volume=/var \
    --config.label=org.opencontainers.image.{title=kijabi-cluster,"version=$version",licenses=Apache-2.0}
name="kijabi-$version-$arch.cluster.tar"
rm -f "$out/$name"
# Docker before version 25 loads only this form, and Debian 12's podman fails on it if it is compressed.
skopeo copy --quiet "oci:$image" "docker-archive:$out/$name:localhost/kijabi-cluster:$version"
cd "$out"
sha256sum install.sh kijabi* >SHA256SUMS
ls -sh "$name"
