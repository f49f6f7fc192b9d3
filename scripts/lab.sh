#!/usr/bin/env bash
# A cluster of several machines on this one. Each machine is a network namespace with an address, a
# data folder and real containers of its own; nothing outside of them sees their network.
#
#   lab.sh up [--masters N] [--workers N] [--families 4|6|4,6|6,4] [--join FLAG]... [-- FLAG...]
#                                           make the machines and the cluster (1, 3, and IPv4); the last
#                                           flags are for `kijabi init`, the others for `kijabi join`
#   lab.sh exec MACHINE COMMAND...          run a command there, such as `kubectl get nodes`
#   lab.sh halt MACHINE                     cut its power: every process there is killed
#   lab.sh start MACHINE [NAME=VALUE...]    power on, with these variables in its environment; a program
#                                           MACHINE/kijabi in the lab's folder is run instead of the
#                                           common one
#   lab.sh cut MACHINE                      pull its network cable
#   lab.sh mend MACHINE                     plug it in again
#   lab.sh status                           the machines and their processes
#   lab.sh destroy                          remove everything
#
# KIJABI_LAB names another lab, which runs beside the first one; KIJABI_BINARY another program.
# KIJABI_LAB_BOOT names a shell script that a machine sources, with its name in MACHINE, whenever it gets
# a new mount table: it may mount, and set variables and kernel settings.
set -euo pipefail
cd "$(dirname "$0")/.."
lab="${KIJABI_LAB:-lab}"
folder="${KIJABI_LAB_DATA:-/var/lib/kijabi-lab}/$lab"
families=4
token=123456.1234567890123456

fail() { echo "lab: $1" >&2; exit 1; }
step() { printf '== %s (%d s)\n' "$1" "$SECONDS"; }
space() { echo "$lab-$1"; }                                  # the machine's network namespace
data() { echo "$folder/$1/data"; }
# shellcheck disable=SC2010,SC2015 # the names are host names
machines() { [ -d "$folder" ] && ls "$folder" | grep -vE '^(bin|cgroup|hosts)$' || true; }

# `ip netns exec` gives a command its own /sys, in which the cgroups are missing. Each machine also gets
# its own /var/lib/kubelet and /run/netns, for its pods and plugins. The labs' copies of the cgroups
# are then unmounted: runc uses the first that it finds, which may go away with another lab.
within() {
    local machine=$1 pid
    shift
    # A machine has one mount table for as long as its containers run: join that of its containerd.
    pid=$(cat "$(data "$machine")/agent/containerd/pid" 2>/dev/null) || pid=none
    if [ "/proc/$pid/ns/net" -ef "/run/netns/$(space "$machine")" ]; then
        nsenter --target "$pid" --net --mount env --chdir "$PWD" "$@"
        return
    fi
    mkdir -p "$folder/$machine/kubelet" /var/lib/kubelet
    # shellcheck disable=SC2016 # the inner shell expands them
    MACHINE=$machine ip netns exec "$(space "$machine")" sh -ec \
        'mount --rbind "$0" /sys/fs/cgroup
        # containerd would judge propagation by a covered mount, which an agent on the host has left.
        umount -lq /var/lib/kubelet || true; mount --bind "$1" /var/lib/kubelet; shift
        findmnt -rn -t tmpfs,cgroup2 -o TARGET | grep "/cgroup$" | grep -v ^/sys/ | xargs -r umount -lq || true
        . "${KIJABI_LAB_BOOT:-/dev/null}"; mkdir -p /run/netns; mount -t tmpfs tmpfs /run/netns; exec "$@"' \
        "$folder/cgroup" "$folder/$machine/kubelet" "$@"
}
known() { [ -d "$folder/$1" ] || fail "there is no machine $1; there are: $(machines | tr '\n' ' ')"; }

# Processes of a machine: those in its namespace, and those of its pods, which have their own.
processes() {
    local id pids
    id=$(printf '%s' "$(data "$1")/agent" | sha256sum | cut -c1-8)
    pids=$(ip netns pids "$(space "$1")" 2>/dev/null || true)
    pids+=" "$(find /sys/fs/cgroup -path "*/kijabi-$id*" -name cgroup.procs -exec cat {} + 2>/dev/null || true)
    echo "$pids" | tr ' ' '\n' | sort -un | grep -v '^$' || true
}

each() { # IPV4 IPV6: those of the lab's families, in their order
    case $families in
        4) echo "$1" ;;
        6) echo "$2" ;;
        4,6) echo "$1,$2" ;;
        6,4) echo "$2,$1" ;;
        *) fail "the families are 4, 6, 4,6 or 6,4" ;;
    esac
}
addresses() { each "192.168.1.$1" "fd00:1::$1"; }

plug() { # MACHINE DEVICE NUMBER: gives it its addresses, and all but the LAN their default routes
    local on=(ip -n "$(space "$1")")
    "${on[@]}" link set "$2" up
    if [[ $families == *4* ]]; then
        "${on[@]}" addr add "192.168.1.$3/24" dev "$2"
        [ "$1" = lan ] || "${on[@]}" route add default via 192.168.1.1
    fi
    if [[ $families == *6* ]]; then
        "${on[@]}" addr add "fd00:1::$3/64" dev "$2" nodad
        [ "$1" = lan ] || "${on[@]}" route add default via fd00:1::1
    fi
}

add_machine() { # NAME NUMBER
    local name=$1 address link
    address=$(addresses "$2" | cut -d, -f1)
    link="v$(printf '%s' "$lab-$name" | sha256sum | cut -c1-12)"
    mkdir -p "$folder/$name"
    ip netns add "$(space "$name")"
    ip -n "$(space lan)" link add "$link" type veth peer name eth0 netns "$(space "$name")"
    ip -n "$(space lan)" link set "$link" master lan up
    ip -n "$(space "$name")" link set lo up
    plug "$name" eth0 "$2"
    printf '%s\n%s\n' "$address" "$link" >"$folder/$name/net"
    mkdir -p "/etc/netns/$(space "$name")"
    ln -sf "$folder/hosts" "/etc/netns/$(space "$name")/hosts"
    echo "$address $name" >>"$folder/hosts"
}

join() { # NAME ADDRESS ARGUMENTS...
    local name=$1 address=$2 server=192.168.1.10
    shift 2
    [[ $families == 4* ]] || server="[fd00:1::10]"
    within "$name" "$kijabi" --log=warn join "$server:6443" --token "$token" --discovery-token-unsafe-skip-ca-verification \
        --node-name "$name" --apiserver-advertise-address "$address" --data-dir "$(data "$name")" \
        --admin-kubeconfig "$folder/$name/admin.conf" --detached "$@" >"$folder/$name/join.log" 2>&1 ||
        { cat "$folder/$name/join.log" >&2; tail -n 20 "$(data "$name")/kijabi.log" >&2 || true; fail "$name did not join"; }
    step "$name has joined"
}

up() {
    local masters=1 workers=3 key n pids=() joining=() ranges=()
    while [ $# -gt 0 ]; do
        case $1 in
            --masters) masters=$2; shift 2 ;;
            --workers) workers=$2; shift 2 ;;
            --families) families=$2; shift 2 ;;
            --join) joining+=("$2"); shift 2 ;;
            --) shift; break ;;
            *) fail "unknown argument $1" ;;
        esac
    done
    [[ $* == *--pod-network-cidr* ]] || ranges+=("--pod-network-cidr=$(each 172.16.0.0/16 fd00:16::/56)")
    [[ $* == *--service-cidr* || $families == 4 ]] || ranges+=("--service-cidr=$(each 10.96.0.0/16 fd00:96::/112)")
    [ -z "$(machines)" ] || fail "the lab runs already; 'lab.sh destroy' removes it"
    mkdir -p "$folder/bin" "$folder/cgroup"
    mount --rbind --make-rslave /sys/fs/cgroup "$folder/cgroup"
    chmod 0700 "$folder"
    install -m 0755 "$KIJABI_BINARY" "$folder/bin/kijabi"
    kijabi="$folder/bin/kijabi"
    printf '127.0.0.1 localhost\n' >"$folder/hosts"
    ip netns add "$(space lan)"
    ip -n "$(space lan)" link add lan type bridge
    plug lan lan 1
    add_machine m-k8s 10
    for ((n = 2; n <= masters; n++)); do add_machine "m$n-k8s" $((9 + n)); done
    for ((n = 1; n <= workers; n++)); do add_machine "w$n-k8s" $((100 + n)); done
    step "the machines are there"
    key=$("$kijabi" certs certificate-key)
    within m-k8s "$kijabi" --log=warn init --token "$token" --token-ttl 0 "${ranges[@]}" \
        --apiserver-advertise-address="$(addresses 10)" --upload-certs --certificate-key "$key" --node-name m-k8s \
        --data-dir "$(data m-k8s)" --admin-kubeconfig "$folder/m-k8s/admin.conf" --detached "$@" \
        >"$folder/m-k8s/init.log" 2>&1 ||
        { cat "$folder/m-k8s/init.log" >&2; tail -n 20 "$(data m-k8s)/kijabi.log" >&2 || true; fail "m-k8s did not start"; }
    step "m-k8s carries the control plane"
    for ((n = 1; n <= workers; n++)); do
        join "w$n-k8s" "$(addresses $((100 + n)))" "${joining[@]}" & pids+=($!)
    done
    for ((n = 2; n <= masters; n++)); do
        join "m$n-k8s" "$(addresses $((9 + n)))" --control-plane --certificate-key "$key" "${joining[@]}"
    done
    for pid in "${pids[@]}"; do wait "$pid" || exit 1; done
    step "the cluster is up"
    echo "Go on with: scripts/lab.sh exec m-k8s kubectl get nodes -o wide"
}

halt() {
    known "$1"
    local pids lock
    # New processes may appear while the old ones go.
    for _ in 1 2 3 4 5; do
        pids=$(processes "$1")
        [ -n "$pids" ] || break
        # One that is gone already is as good.
        echo "$pids" | xargs -r kill -9 2>/dev/null || true
        sleep 0.1
    done
    [ -z "$(processes "$1")" ] || fail "processes of $1 are left"
    # A process leaves its namespace's list before its last thread has ended and released this.
    lock="$(data "$1")/machine.lock"
    [ ! -f "$lock" ] || flock --timeout 30 "$lock" true || echo "lab: $lock is still held" >&2
}

start() {
    local machine=$1 program
    shift
    known "$machine"
    program="$folder/$machine/kijabi"
    [ -x "$program" ] || program="$folder/bin/kijabi"
    within "$machine" setsid --fork env "$@" "$program" run --data-dir "$(data "$machine")" \
        >>"$(data "$machine")/kijabi.log" 2>&1 </dev/null
}

cable() { # MACHINE up|down
    known "$1"
    ip -n "$(space lan)" link set "$(sed -n 2p "$folder/$1/net")" "$2"
}

# A master's own, or else that of a master that runs.
kubeconfig() {
    local machine
    for machine in "$1" $(machines | LC_ALL=C sort); do
        [ -f "$folder/$machine/admin.conf" ] || continue
        if [ "$machine" = "$1" ] || [ -d "/proc/$(cat "$(data "$machine")/kijabi.pid" 2>/dev/null)/cwd" ]; then
            echo "$folder/$machine/admin.conf"
            return
        fi
    done
    echo "$folder/m-k8s/admin.conf"
}

run_there() {
    local machine=$1
    shift
    known "$machine"
    KUBECONFIG=$(kubeconfig "$machine") PATH="$folder/bin:$PATH" within "$machine" "$@"
}

destroy() {
    local machine
    for machine in $(machines); do
        # An interrupted run has removed it.
        [ -e "/run/netns/$(space "$machine")" ] || continue
        halt "$machine"
        if [ -d "$(data "$machine")" ]; then
            within "$machine" "$folder/bin/kijabi" --log=error down --data-dir "$(data "$machine")"
        fi
        halt "$machine"
        ip netns delete "$(space "$machine")"
        rm -rf "/etc/netns/$(space "$machine")"
    done
    if ip netns list | grep -qw "$(space lan)"; then ip netns delete "$(space lan)"; fi
    if mountpoint -q "$folder/cgroup"; then umount --recursive --lazy "$folder/cgroup"; fi
    rm -rf --one-file-system "$folder"
    echo "the lab is gone"
}

status() {
    local machine
    for machine in $(machines); do
        printf '%-10s %-15s %s processes\n' "$machine" "$(sed -n 1p "$folder/$machine/net")" "$(processes "$machine" | wc -l)"
    done
}

[ "$(id -u)" -eq 0 ] || fail "this needs root: it makes network namespaces and runs containers"
command=${1:-up}
shift || true
case $command in
    up)
        scripts/install.sh run
        KIJABI_BINARY=${KIJABI_BINARY:-$(scripts/build.sh)}
        up "$@"
        ;;
    exec) run_there "$@" ;;
    halt) halt "$1" ;;
    start) start "$@" ;;
    cut) cable "$1" down ;;
    mend) cable "$1" up ;;
    status) status ;;
    destroy) destroy ;;
    *) fail "unknown command $command; see the head of scripts/lab.sh" ;;
esac
