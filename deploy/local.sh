#!/usr/bin/env bash
# Runs a local kvs cluster for experiments, development and tests.
#
#   deploy/local.sh up [--nodes 3] [--dir DIR] [--http-base 8081] [--bin PATH]
#   deploy/local.sh status | down | wipe | pause I | resume I | kill I | start I   [--dir DIR]
#   deploy/local.sh cut I[,J...] | heal   [--dir DIR]
#
#   up        create missing keys and certificates, start the nodes, and wait until they are ready
#             and see each other; raise --nodes to grow an existing cluster. The first three nodes
#             vote on strong keys, or only the first if the cluster began with fewer
#   status    list the nodes and show `kvs status`
#   down      stop all nodes gracefully and keep their data
#   wipe      stop all nodes and delete their data, keys and logs
#   pause I   freeze node I (SIGSTOP)
#   resume I  unfreeze node I (SIGCONT)
#   kill I    kill node I immediately (SIGKILL)
#   start I   restart stopped node I
#   cut I,J   drop all traffic between these nodes and the others. Clients and sites still reach
#             every node. This needs kvs-relay, which the build puts beside kvs
#   heal      end the cut, as `up` does too
#
# Node I serves HTTP on port http-base + I - 1. Each node also uses two UDP ports, starting at
# http-base + 1000. All ports are bound to loopback addresses. Every user of this machine is an
# administrator of the cluster, as with `kvs serve --anonymous-scopes admin`.
# DIR defaults to $XDG_STATE_HOME/kvs-local (~/.local/state/kvs-local). --bin defaults to the
# binary that this cluster last used, then the release build, the debug build and the kvs on PATH.
# The nodes ignore your KVS_* variables.
# Exit status: 0 success, 1 failure, 2 usage error.
set -euo pipefail

# Variables such as KVS_HTTP__LISTEN would otherwise apply to every node.
unset "${!KVS_@}"

ready_deadline_s=60
quorum_deadline_s=20
stop_deadline_s=20
nodes_max=50

dir='' bin='' relay='' nodes='' http_base=''

say() { printf '%s\n' "$*"; }
fail() {
    printf 'local.sh: %s\n' "$*" >&2
    exit 1
}
usage() {
    printf 'local.sh: %s (deploy/local.sh --help)\n' "$*" >&2
    exit 2
}

node_dir() { printf '%s/n%d' "$dir" "$1"; }
node_url() { printf 'http://127.0.0.1:%d' "$((http_base + $1 - 1))"; }
gossip_port() { printf '%d' "$((http_base + 1000 + 2 * ($1 - 1)))"; }
peer_port() { printf '%d' "$((http_base + 1000 + 2 * ($1 - 1) + 1))"; }

# --- the cluster in DIR ---------------------------------------------------------------------------

# Prints the saved `up` option $1, or nothing if there is no cluster yet.
remembered() { sed -n "s/^$1=//p" "$dir/cluster" 2>/dev/null | head -n 1 || true; }

remember() {
    printf 'nodes=%s\nhttp_base=%s\nbin=%s\nrelay=%s\n' "$nodes" "$http_base" "$bin" "$relay" >"$dir/cluster.new"
    mv "$dir/cluster.new" "$dir/cluster"
}

load_cluster() {
    [[ -f $dir/cluster ]] ||
        fail "no cluster in $dir; start one with deploy/local.sh up, or pass a different --dir"
    nodes=$(remembered nodes)
    http_base=$(remembered http_base)
    relay=$(remembered relay)
    [[ -n $bin ]] || bin=$(remembered bin)
}

find_bin() {
    local built
    if [[ -z $bin ]]; then bin=$(remembered bin); fi
    for built in "${CARGO_TARGET_DIR:-$(dirname "$0")/../target}"/{release,debug}/kvs; do
        if [[ -z $bin && -x $built ]]; then bin=$built; fi
    done
    if [[ -z $bin ]]; then bin=$(command -v kvs || true); fi
    [[ -n $bin ]] || fail "kvs binary not found; build it with deploy/demo.sh or pass --bin PATH"
    [[ -f $bin && -x $bin ]] || fail "$bin is not executable; specify the kvs binary with --bin PATH"
    bin=$(realpath "$bin")
}

# --- processes ------------------------------------------------------------------------------------

# pid_in FILE ARGUMENT: prints the pid if that process is running. Checks the command line in case the
# pid has been reused by an unrelated process.
pid_in() {
    local pid
    pid=$(cat "$1" 2>/dev/null) || return 1
    [[ $pid =~ ^[0-9]+$ ]] || return 1
    { tr '\0' '\n' <"/proc/$pid/cmdline"; } 2>/dev/null | grep -Fxq -- "$2" || return 1
    printf '%s' "$pid"
}

node_pid() { pid_in "$(node_dir "$1")/pid" "$(node_dir "$1")/kvs.toml"; }

# Prints running, paused or stopped.
node_state() {
    local pid
    pid=$(node_pid "$1") || {
        printf stopped
        return
    }
    if grep -q '^State:[[:space:]]*T' "/proc/$pid/status" 2>/dev/null; then
        printf paused
    else
        printf running
    fi
}

# wait_for SECONDS COMMAND...: repeats a command until it succeeds; fails after SECONDS.
wait_for() {
    local end=$((SECONDS + $1))
    shift
    until "$@"; do
        ((SECONDS < end)) || return 1
        sleep 0.1
    done
}

# port_taken tcp|udp PORT: succeeds if a process is listening on the port.
port_taken() {
    local hex tables=("/proc/net/$1")
    hex=$(printf ':%04X' "$2")
    if [[ -r /proc/net/${1}6 ]]; then tables+=("/proc/net/${1}6"); fi
    # 0A is the TCP LISTEN state.
    awk -v port="$hex" -v proto="$1" '
        FNR > 1 && substr($2, length($2) - 4) == port && (proto == "udp" || $4 == "0A") { found = 1 }
        END { exit !found }' "${tables[@]}"
}

check_ports() {
    local spec specs=("tcp $((http_base + $1 - 1))")
    relay_is_running || specs+=("udp $(gossip_port "$1")" "udp $(peer_port "$1")")
    for spec in "${specs[@]}"; do
        # shellcheck disable=SC2086 # two words on purpose
        if port_taken $spec; then
            fail "node $1 needs port ${spec#* } (${spec% *}), which is in use; stop the process that uses \
it (perhaps another cluster: deploy/local.sh status --dir DIR), or choose other ports with --http-base"
        fi
    done
}

show_log() {
    printf -- '--- last lines of %s:\n' "$(node_dir "$1")/log" >&2
    tail -n 15 "$(node_dir "$1")/log" >&2 || true
    printf -- '---\n' >&2
}

# --- the relay ------------------------------------------------------------------------------------

# If there is a relay, all traffic between the nodes passes through it. DIR/cut tells it what to drop.

relay_is_running() { pid_in "$dir/relay.pid" "$dir/cut" >/dev/null; }
relay_is_stopped() { ! relay_is_running; }
cut_is_applied() { cmp -s "$dir/cut" "$dir/cut.applied"; }
current_cut() { cat "$dir/cut" 2>/dev/null || true; }

# set_cut NODES: also starts the relay if necessary.
set_cut() {
    [[ $relay ]] || return 0
    printf '%s' "$1" >"$dir/cut.new"
    mv "$dir/cut.new" "$dir/cut"
    if ! relay_is_running; then
        rm -f "$dir/cut.applied"
        setsid "$relay" "$(gossip_port 1)" "$nodes" "$dir/cut" </dev/null &>"$dir/relay.log" 9>&- &
        printf '%s\n' "$!" >"$dir/relay.pid"
    fi
    wait_for "$stop_deadline_s" cut_is_applied || fail "the relay does not work: $(<"$dir/relay.log")"
}

stop_relay() {
    # It ends when its file is gone.
    rm -f "$dir/cut"
    wait_for "$stop_deadline_s" relay_is_stopped || fail "the relay did not exit"
    rm -f "$dir"/{cut.applied,relay.log,relay.pid}
}

# --- node files -----------------------------------------------------------------------------------

# Creates any missing keys and certificates.
make_secrets() {
    local i options=()
    for ((i = 1; i <= nodes; i++)); do options+=(--node "n$i=127.0.0.1"); done
    "$bin" cluster init "${options[@]}" --dir "$dir/secrets" >/dev/null ||
        fail "could not create the keys in $dir/secrets"
}

# `cluster init` also writes configurations, but those assume one node per host, HTTPS and tokens.
write_config() {
    local i=$1 j seeds='' home=127.0.0.1
    [[ -z $relay ]] || home=127.0.0.2
    for ((j = 1; j <= nodes; j++)); do
        seeds+="${seeds:+, }\"127.0.0.1:$(gossip_port "$j")\""
    done
    mkdir -p "$(node_dir "$i")"
    cat >"$(node_dir "$i")/kvs.toml" <<TOML
# Node $i of the cluster in $dir, written by deploy/local.sh up.

[node]
name = "n$i"
data_dir = '$(node_dir "$i")/data'

[http]
listen = "127.0.0.1:$((http_base + i - 1))"

[gossip]
listen = "$home:$(gossip_port "$i")"
advertise = "127.0.0.1:$(gossip_port "$i")"
# List every node, including this one, so that any of them can rejoin after a restart.
seeds = [$seeds]
key_file = '$dir/secrets/gossip.key'

[peer]
listen = "$home:$(peer_port "$i")"
advertise = "127.0.0.1:$(peer_port "$i")"
ca = '$dir/secrets/ca.pem'
cert = '$dir/secrets/n$i.pem'
key = '$dir/secrets/n$i-key.pem'

[sync]
# How long an empty node looks for a peer with data. Local peers respond immediately, so this can be
# shorter than the default of 10 s.
bootstrap_wait = "2s"
TOML
}

# --- commands -------------------------------------------------------------------------------------

# node_pid cannot recognise a new process until it has called exec.
has_started_or_died() { node_pid "$1" >/dev/null || ! kill -0 "$2" 2>/dev/null; }

spawn_node() {
    local home pid
    home=$(node_dir "$1")
    rm -f "$home/ready"
    # setsid shields the node from Ctrl-C in this terminal. It must not inherit our lock, fd 9.
    KVS_ANONYMOUS_SCOPES='admin' setsid "$bin" serve --config "$home/kvs.toml" \
        </dev/null >"$home/ready" 2>>"$home/log" 9>&- &
    pid=$!
    printf '%s\n' "$pid" >"$home/pid"
    wait_for "$ready_deadline_s" has_started_or_died "$1" "$pid" || fail "node $1 did not start"
}

is_ready() {
    # Stop waiting if the node has died.
    node_pid "$1" >/dev/null || return 0
    grep -q '^ready ' "$(node_dir "$1")/ready" 2>/dev/null &&
        curl -fs -m 2 -o /dev/null "$(node_url "$1")/health/ready"
}

wait_ready() {
    if ! wait_for "$ready_deadline_s" is_ready "$1"; then
        show_log "$1"
        fail "node $1 was not ready within $ready_deadline_s s; see its log above"
    fi
    if ! node_pid "$1" >/dev/null; then
        show_log "$1"
        fail "node $1 exited during startup; see its log above"
    fi
}

# Prints the number of members that node $1 is connected to, including itself. A node that was killed
# and restarted counts as alive before that.
members_connected() {
    local peers
    peers=$(KVS_URL=$(node_url "$1") timeout 5 "$bin" members -o json 2>/dev/null |
        grep -oE '"connected" *: *true' | wc -l) || true
    echo $((peers + 1))
}

running_nodes() {
    local i
    for ((i = 1; i <= nodes; i++)); do
        if [[ $(node_state "$i") == running ]]; then echo "$i"; fi
    done
}

see_each_other() {
    local i running=()
    mapfile -t running < <(running_nodes)
    for i in "${running[@]}"; do
        (($(members_connected "$i") >= ${#running[@]})) || return 1
    done
}

wait_members() {
    local i
    wait_for "$ready_deadline_s" see_each_other && return
    for i in $(running_nodes); do
        printf 'node %d reaches %d nodes\n' "$i" "$(members_connected "$i")" >&2
        show_log "$i"
    done
    fail "the running nodes do not all see each other after $ready_deadline_s s; see their logs above"
}

# Unlike `get`, this strong read also succeeds if there is no such key.
has_quorum() { KVS_URL=$(node_url 1) timeout 5 "$bin" ls strong/kvs --consistency quorum &>/dev/null; }

# Reuses the cluster in DIR, if any. Nodes can be added but not removed, and the ports can only
# change while all nodes are down.
settle_cluster() {
    if [[ -f $dir/cluster ]]; then
        local given=$http_base i
        http_base=$(remembered http_base)
        nodes=${nodes:-$(remembered nodes)}
        ((nodes >= $(remembered nodes))) ||
            fail "$dir has a cluster of $(remembered nodes) nodes, which this script cannot shrink; wipe it, or \
choose another --dir"
        if [[ -n $given && $given != "$http_base" ]]; then
            for ((i = 1; i <= nodes; i++)); do
                [[ $(node_state "$i") == stopped ]] ||
                    fail "the cluster in $dir is running with base port $http_base; stop it first \
(deploy/local.sh down), or choose another --dir"
            done
            http_base=$given
        fi
    fi
    nodes=${nodes:-3} http_base=${http_base:-8081}
}

cmd_up() {
    local i started=()
    settle_cluster
    find_bin
    for ((i = 1; i <= nodes; i++)); do
        case $(node_state "$i") in
            stopped) started+=("$i") ;;
            paused) kill -CONT "$(node_pid "$i")" ;;
        esac
    done
    relay=$(remembered relay)
    if ((${#started[@]} == nodes)); then relay=$(command -v "${bin%/*}/kvs-relay" || true); fi
    # New nodes need more of the relay's ports.
    [[ ${#started[@]} != "$nodes" && $nodes == "$(remembered nodes)" ]] || stop_relay
    for i in "${started[@]}"; do check_ports "$i"; done
    remember
    make_secrets
    set_cut ''
    for i in "${started[@]}"; do
        write_config "$i"
        spawn_node "$i"
    done
    for ((i = 1; i <= nodes; i++)); do wait_ready "$i"; done
    wait_members
    # All nodes are here and see each other, so none can know of a quorum that this one does not.
    local voters=n1
    ((nodes < 3)) || voters=n1,n2,n3
    KVS_URL=$(node_url 1) "$bin" quorum &>/dev/null ||
        KVS_URL=$(node_url 1) "$bin" quorum init "$voters" --force >/dev/null || true
    # A quorum that has lost its disks must not keep the local keys from being used.
    wait_for "$quorum_deadline_s" has_quorum || say "strong keys are not available yet; see: kvs quorum"
    if ((nodes == 1)); then say "1 node is ready:"; else say "$nodes nodes are ready:"; fi
    for ((i = 1; i <= nodes; i++)); do say "  n$i  $(node_url "$i")"; done
}

cmd_status() {
    local i asked=
    printf '%-5s %-8s %-8s %s\n' node state pid url
    for ((i = 1; i <= nodes; i++)); do
        printf '%-5s %-8s %-8s %s\n' "n$i" "$(node_state "$i")" "$(node_pid "$i" || echo -)" \
            "$(node_url "$i")"
        if [[ -z $asked && $(node_state "$i") == running ]]; then asked=$i; fi
    done
    [[ -z $(current_cut) ]] || say "cut off from the others: $(current_cut)"
    if [[ -z $asked ]]; then return; fi
    printf '\nkvs status of n%d:\n' "$asked"
    KVS_URL=$(node_url "$asked") timeout 15 "$bin" status || say "n$asked did not respond"
}

is_stopped() { ! node_pid "$1" >/dev/null; }

signal_node() {
    local pid
    pid=$(node_pid "$2") || return 0
    kill "-$1" "$pid" 2>/dev/null || true
}

cmd_down() {
    local i
    for ((i = 1; i <= nodes; i++)); do
        signal_node TERM "$i"
        # A paused process cannot handle the signal until it is resumed.
        signal_node CONT "$i"
    done
    for ((i = 1; i <= nodes; i++)); do
        if ! wait_for "$stop_deadline_s" is_stopped "$i"; then
            printf 'local.sh: node %d did not stop within %d s; killing it\n' "$i" "$stop_deadline_s" >&2
            show_log "$i"
            signal_node KILL "$i"
            wait_for "$stop_deadline_s" is_stopped "$i" || fail "node $i did not exit"
        fi
        rm -f "$(node_dir "$i")/pid"
    done
    stop_relay
    say "stopped all $nodes nodes; their data is still in $dir"
}

cmd_wipe() {
    local i
    cmd_down >/dev/null
    for ((i = 1; i <= nodes; i++)); do rm -rf "$(node_dir "$i")"; done
    rm -rf "$dir/secrets"
    rm -f "$dir/cluster"
    leave_nothing
    [[ ! -d $dir ]] || say "kept $dir because it contains other files"
    say "wiped the cluster in $dir"
}

# Removes DIR if nothing else is left in it.
leave_nothing() {
    if [[ -f $dir/cluster ]]; then return; fi
    rm -f "$dir/lock"
    rmdir "$dir" 2>/dev/null || true
}

is_paused() { [[ $(node_state "$1") == paused ]]; }

cmd_pause() {
    local pid
    pid=$(node_pid "$1") || fail "node $1 is not running; run: deploy/local.sh start $1"
    kill -STOP "$pid"
    wait_for "$stop_deadline_s" is_paused "$1" || fail "node $1 did not pause"
    say "node $1 is paused; the others will notice within seconds"
}

cmd_resume() {
    local pid
    pid=$(node_pid "$1") || fail "node $1 is not running; run: deploy/local.sh start $1"
    kill -CONT "$pid"
    say "node $1 resumed"
}

cmd_kill() {
    local pid
    pid=$(node_pid "$1") || fail "node $1 is not running; run: deploy/local.sh start $1"
    kill -KILL "$pid"
    wait_for "$stop_deadline_s" is_stopped "$1" || fail "node $1 did not exit"
    say "node $1 was killed; the others will notice within seconds"
}

cmd_start() {
    find_bin
    # A node that has just left its cluster may still be stopping.
    if [[ $(node_state "$1") == running ]]; then wait_for "$ready_deadline_s" is_ready "$1" || true; fi
    case $(node_state "$1") in
        running) ;;
        paused) fail "node $1 is paused; run: deploy/local.sh resume $1" ;;
        *)
            check_ports "$1"
            [[ -f $(node_dir "$1")/kvs.toml ]] || fail "node $1 was never started; run: deploy/local.sh up"
            set_cut "$(current_cut)"
            spawn_node "$1"
            ;;
    esac
    wait_ready "$1"
    [[ $(current_cut) ]] || wait_members
    say "node $1 is ready: $(node_url "$1")"
}

cmd_cut() {
    [[ $relay ]] || fail "this cluster has no relay; build it with \`cargo build --bin kvs-relay\`, so \
that it is beside $bin, then run: deploy/local.sh down; deploy/local.sh up"
    set_cut "$1"
    say "cut off from the other nodes: $1. Both sides keep serving; to end this, run: deploy/local.sh heal"
}

cmd_heal() {
    set_cut ''
    wait_members
    say "all running nodes see each other again"
}

# --- arguments ------------------------------------------------------------------------------------

whole_number() { [[ $2 =~ ^[1-9][0-9]{0,4}$ ]] || usage "$1 takes a whole number, not \`$2\`"; }

main() {
    local command=${1:-} index='' i listed
    case $command in
        -h | --help)
            sed -n '2,/^set /p' "$0" | sed '$d; s/^# \{0,1\}//'
            exit 0
            ;;
        up | status | down | wipe | pause | resume | kill | start | cut | heal) shift ;;
        '') usage "missing command: up, status, down, wipe, pause, resume, kill, start, cut or heal" ;;
        *) usage "unknown command \`$command\`" ;;
    esac
    while (($# > 0)); do
        case $1 in
            --dir | --bin | --nodes | --http-base)
                [[ -n ${2:-} ]] || usage "$1 needs a value"
                case $1 in
                    --dir) dir=$2 ;;
                    --bin) bin=$2 ;;
                    --nodes) nodes=$2 ;;
                    --http-base) http_base=$2 ;;
                esac
                shift 2
                ;;
            -*) usage "unknown option \`$1\`" ;;
            *)
                [[ -z $index ]] || usage "$command takes one node; unexpected argument \`$1\`"
                index=$1
                shift
                ;;
        esac
    done
    if [[ $command != up && -n $nodes$http_base ]]; then usage "only up takes --nodes and --http-base"; fi
    if [[ -n $nodes ]]; then
        whole_number --nodes "$nodes"
        ((nodes <= nodes_max)) || usage "--nodes must be at most $nodes_max"
    fi
    if [[ -n $http_base ]]; then
        whole_number --http-base "$http_base"
        ((http_base >= 1024 && http_base <= 64000)) || usage "--http-base must be between 1024 and 64000"
    fi
    if [[ -z $dir ]]; then
        dir="${XDG_STATE_HOME:-${HOME:?must be set, or pass --dir}/.local/state}/kvs-local"
    fi
    case $dir in *[\'$'\n']*) usage "--dir must not contain a quote or a line break" ;; esac
    dir=$(realpath -m "$dir")
    command -v curl >/dev/null || fail "curl is missing; install it: apt-get install curl"

    umask 077
    if [[ $command == up ]]; then
        [[ -z $index ]] || usage "up: unexpected argument \`$index\`"
        mkdir -p "$dir"
        trap leave_nothing EXIT
    else
        load_cluster
    fi
    case $command in
        pause | resume | kill | start | cut)
            [[ -n $index ]] || usage "$command needs a node number from 1 to $nodes"
            listed=("$index")
            [[ $command != cut ]] || IFS=, read -r -a listed <<<"$index"
            for i in "${listed[@]}"; do
                whole_number "$command" "$i"
                ((i <= nodes)) || usage "there is no node $i; the cluster has $nodes"
            done
            [[ $command != cut ]] || (($(printf '%s\n' "${listed[@]}" | sort -u | wc -l) < nodes)) ||
                usage "cut needs at least one node on the other side"
            ;;
        *) [[ -z $index ]] || usage "$command: unexpected argument \`$index\`" ;;
    esac
    # Serialise the commands that start or stop nodes.
    case $command in
        up | start | down | wipe | cut | heal)
            exec 9>"$dir/lock"
            flock -w $((2 * ready_deadline_s)) 9 || fail "another local.sh is using $dir; wait for it to finish"
            ;;
    esac
    "cmd_$command" ${index:+"$index"}
}

main "$@"
