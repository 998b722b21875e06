# shellcheck shell=bash
# What both deployment tests share. A test defines `show_logs`, and `host_of NODE` for URLs.
set -Eeuo pipefail
(($$ == 1)) || { echo "start this test with tests/e2e/deploy/run.sh" >&2 && exit 2; }
# shellcheck disable=SC2034 # the tests use `root`
root=$PWD work=$HOME

# Finishes the isolation that run.sh began.
mount -t proc proc /proc
mount --bind /proc/sys/net /proc/sys/net
mount --rbind /proc/sys /proc/sys
mount -o remount,bind,ro /proc/sys
umount -l /sys
mount -t sysfs -o ro sysfs /sys
mount -t tmpfs tmpfs /sys/fs/cgroup
while IFS=: read -r _ controller _; do
    [[ $controller ]] || continue
    mkdir "/sys/fs/cgroup/${controller#name=}"
    mount -t cgroup -o "${controller/#name=/none,name=}" cgroup "/sys/fs/cgroup/${controller#name=}"
done </proc/self/cgroup
mount --bind /dev/null /dev/kmsg
mount -t tmpfs tmpfs /run
mkdir "$work"/etc{,.work}
mount -t overlay -o "lowerdir=/etc,upperdir=$work/etc,workdir=$work/etc.work" none /etc
printf '127.0.0.1 localhost\n' >/etc/hosts
hostname kvs-test
ip link set lo up

# `fail` must be heard even where a command's output is redirected.
exec 3>&2
fail() {
    show_logs >&3 2>&3 || true
    printf 'FAILED: %s\n' "$*" >&3
    sleep "$HOLD"
    exit 1
}
trap '((BASHPID != 1)) || fail "line $LINENO: $BASH_COMMAND"' ERR
trap 'exit 130' INT TERM
did() { printf '%4d s  %s\n' "$SECONDS" "$*"; }

# must COMMAND...: runs a command, and keeps its output for `said`.
must() { "$@" >"$work/said" 2>&1 || fail "$*: $(<"$work/said")"; }
said() { grep -q -- "$1" "$work/said" || fail "$1 not found in: $(<"$work/said")"; }

# in_vain TEXT COMMAND...: checks that the command fails and prints TEXT.
in_vain() {
    ! "${@:2}" >"$work/said" 2>&1 || fail "${*:2} succeeded: $(<"$work/said")"
    said "$1"
}

# prints TEXT COMMAND...: succeeds if the output of the command contains TEXT.
prints() { "${@:2}" | tee "$work/printed" && grep -q -- "$1" "$work/printed"; }

eventually() {
    local end=$((SECONDS + 180))
    until "$@" >"$work/said" 2>&1; do
        ((SECONDS < end)) || fail "timed out: $*: $(tail -n 20 "$work/said")"
        sleep 1
    done
}

# commands FILE...: prints this test's commands and their expected output, each after its heading.
commands() {
    awk -v fence="\`\`\`sh $(basename "$0" .sh)" '
        /^## / { heading = substr($0, 4) }
        /^```/ { if (inside = !inside) mine = $0 == fence; next }
        mine && (inside || /^→ /) { print heading "\t" $0 }' "$@"
}
commands deploy/README.md deploy/*/*.md >"$work/commands"

# guide HEADING: runs the commands under that heading in this shell.
guide() {
    local line lines
    mapfile -t lines < <(sed -n "s/^$1\t//p" "$work/commands")
    ((${#lines[@]} > 0)) || fail "no guide has commands under: $1"
    for line in "${lines[@]}"; do
        if [[ $line =~ ^→\ \`(.*)\`$ ]]; then said "${BASH_REMATCH[1]}"; else must eval "$line"; fi
    done
    sed -i "/^$1\t/d" "$work/commands"
    did "followed the guide: $1"
}

finish() {
    [[ ! -s $work/commands ]] || fail "these commands were not run: $(<"$work/commands")"
    did passed
}

admin_token() { kvs token new --key keys/ops.key --scope admin --expires 1h; }

# client NODE ARGUMENT...
client() { KVS_TOKEN=$(admin_token) kvs --url "https://$(host_of "$1"):8080" --ca keys/ca.pem "${@:2}"; }

# request NODE PATH [CURL_OPTION...]: unlike `kvs`, curl never hides a failure by retrying.
request() {
    curl --silent --show-error --fail-with-body --max-time 30 --cacert "${load_ca:-keys/ca.pem}" \
        --oauth2-bearer "${load_token:-$(admin_token)}" "https://$(host_of "$1"):8080/$2" "${@:3}"
}

# is_quiet NODE...: succeeds if nothing on these nodes would raise an alert about the cluster.
is_quiet() {
    local node
    for node in "$@"; do
        request "$node" metrics | awk '
            /^kvs_(ready|converged|peer_up)[ {]/ && $NF == 0 || /^kvs_backup_overdue / && $NF == 1 { print; bad = 1 }
            { value[$1] = $NF }
            END { exit bad || !value["kvs_converged"] || value["kvs_quorum_voters"] != value["kvs_quorum_voters_voting"] }
        ' || return 1
    done
}

# start_load NODE...: writes local and strong keys through each of these until `stop_load`.
start_load() {
    local node at key answer load_token
    load_token=$(admin_token) writers=()
    : >"$work/failed"
    touch "$work/loading"
    for node in "$@"; do
        for ((at = 0; ; at++)); do
            [[ -e $work/loading ]] || break
            for key in {,strong/}load/$BASHPID/$at; do
                if answer=$(request "$node" "kv/$key" -X PUT -d x 2>&1); then
                    echo "$key" >>"$work/acknowledged"
                else
                    echo "$key: ${answer//$'\n'/ }" >>"$work/failed"
                fi
            done
            sleep 0.2
        done &
        writers+=($!)
    done
}

stop_load() {
    rm "$work/loading"
    wait "${writers[@]}"
    grep -q ^strong "$work/acknowledged" || fail "no write succeeded: $(head "$work/failed")"
    did "$(wc -l <"$work/acknowledged") writes were acknowledged so far, and $(wc -l <"$work/failed") failed"
}

# has_all_writes NODE: prints the acknowledged writes that the node lacks, and fails if there are any.
has_all_writes() {
    { client "$1" export load && client "$1" export strong/load; } | cut -d '"' -f 4 >"$work/held" &&
        ! grep -vxFf "$work/held" "$work/acknowledged"
}
