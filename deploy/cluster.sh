#!/usr/bin/env bash
# Installs, upgrades and manages a kvs cluster over SSH.
#
#   deploy/cluster.sh [--inventory FILE] [--dry-run] [--yes] COMMAND [ARGUMENTS]
#
#   up                   install, update and start all nodes; new or replaced nodes copy their data
#                        from the others
#   status               show one line per node
#   upgrade              install a new binary one node at a time; a node that then fails to sync
#                        with its live peers is rolled back. A voter is only restarted while the
#                        others have a majority without it
#   remove NODE          hand a node's vote to another, remove it from the cluster and stop it
#   rotate-certs         replace the CA and all certificates without downtime
#   rotate-gossip-key    replace the gossip key without downtime
#   backup [DIR]         back up the first ready node to DIR (default: backups)
#   restore BACKUP       start a new cluster from a backup after all nodes have lost their data
#   logs [NODE]          show recent log lines
#   uninstall            delete the binary, configuration and data everywhere, after confirmation
#
#   --inventory FILE     hosts and settings (default: cluster.conf); see deploy/cluster.conf
#   --dry-run            print the steps for each host without changing anything
#   --yes                do not ask for confirmation
#
# A command stops at the first failure and is safe to run again.
# Exit status: 0 success, 1 failure, 2 usage error.
set -euo pipefail
unset "${!KVS_@}"

converge_s=${CLUSTER_CONVERGE_S:-120}
http_port=8080 gossip_port=7946 peer_port=7947

inventory=cluster.conf dry_run='' yes=''
keys=keys program='' login=root
# `names` has the `hubs`, which accept connections, followed by the `sites`, which only dial out.
names=() hubs=() sites=() settings=()
declare -A address=() host=() kind=() metered=()

say() { printf '%s\n' "$*"; }
fail() {
    printf 'cluster.sh: %s\n' "$*" >&2
    exit 1
}
usage() {
    printf 'cluster.sh: %s (deploy/cluster.sh --help)\n' "$*" >&2
    exit 2
}
# step NODE TEXT: announces a step. Fails in a dry run, so `step ... || return 0` skips the work.
step() {
    printf '%-12s %s\n' "$1" "$2"
    [[ -z $dry_run ]]
}

# --- the inventory --------------------------------------------------------------------------------

# read_node PLACE KIND NAME ADDRESS REST: adds a `node` or `site` line. PLACE is for error messages.
read_node() {
    local name=$3 rest
    read -r -a rest <<<"$5"
    [[ $name =~ ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$ && -n $4 && $4 != metered ]] ||
        usage "$1: expected: $2 NAME ADDRESS [HOST] [metered]"
    if ((${#rest[@]} > 0)) && [[ ${rest[-1]} == metered ]]; then
        metered[$name]=1
        unset 'rest[-1]'
    fi
    ((${#rest[@]} <= 1)) || usage "$1: expected: $2 NAME ADDRESS [HOST] [metered]"
    [[ -z ${address[$name]:-} ]] || usage "$1: $name is listed twice"
    address[$name]=$4 host[$name]=${rest[0]:-$4} kind[$name]=$2
    if [[ $2 == node ]]; then hubs+=("$name") && return; fi
    # Without this check, ssh would install the site on this machine.
    [[ ${#rest[@]} == 1 || ! $4 =~ ^(127\.|::1$|localhost$) ]] ||
        usage "$1: ssh cannot reach $name at $4; add a HOST after the address"
    sites+=("$name")
}

read_inventory() {
    local word one two three number=0 base
    [[ -r $inventory ]] || usage "cannot read the inventory $inventory; see deploy/cluster.conf for a sample"
    base=$(cd "$(dirname "$inventory")" && pwd)
    while read -r word one two three; do
        number=$((number + 1))
        case $word in
            '' | '#'*) ;;
            keys) keys=$one ;;
            program) program=$one ;;
            login) login=$one ;;
            set) settings+=("$one=$two${three:+ $three}") ;;
            node | site) read_node "$inventory:$number" "$word" "$one" "$two" "$three" ;;
            *) usage "$inventory:$number: unknown directive: $word (keys, program, login, node, site, set)" ;;
        esac
    done <"$inventory"
    names=("${hubs[@]}" "${sites[@]}")
    ((${#names[@]} > 0)) || usage "$inventory lists no nodes"
    ((${#hubs[@]} > 0)) || usage "$inventory lists only sites; add a node that they can reach"
    [[ $keys == /* ]] || keys=$base/$keys
    [[ -z $program || $program == /* ]] || program=$base/$program
    [[ -n $program ]] || program=$(command -v kvs || true)
    if [[ $program == *.deb ]]; then
        # Use only the binary: the package's unit and configuration are for a standalone node.
        dpkg-deb --fsys-tarfile "$program" | tar -x -C "$ssh_dir" ./usr/bin/kvs ||
            usage "$inventory: program: $program does not contain kvs"
        program=$ssh_dir/usr/bin/kvs
    fi
    [[ -x $program ]] || usage "$inventory: program: ${program:-kvs} is not executable; build it first"
}

known() { [[ -n ${address[${1:-}]:-} ]] || usage "no node ${1:-} in $inventory; it has ${names[*]}"; }

# --- hosts ----------------------------------------------------------------------------------------

ssh_dir=$(mktemp -d)
at_exit() {
    local name
    for name in "${names[@]}"; do
        ssh "${ssh_options[@]}" -O exit "$login@${host[$name]}" 2>/dev/null || true
    done
    rm -rf "$ssh_dir"
}
trap at_exit EXIT
ssh_options=(-o BatchMode=yes -o ConnectTimeout=10 -o ControlMaster=auto -o ControlPersist=60
    -o "ControlPath=$ssh_dir/%C")
# Extra options for tests, or for ports and keys that are not in ~/.ssh/config.
read -r -a more_options <<<"${CLUSTER_SSH_OPTIONS:-}"
ssh_options+=("${more_options[@]}")

# on NODE SCRIPT [ARGUMENT...]: runs a script as root on the node, forwarding stdin.
on() {
    local name=$1 command=bash
    shift
    [[ $login == root ]] || command='sudo -n bash'
    # shellcheck disable=SC2029 # quoted for the host
    ssh "${ssh_options[@]}" "$login@${host[$name]}" \
        "$command -c $(printf '%q ' "set -euo pipefail; $1" kvs "${@:2}")"
}

# kvs_on NODE ARGUMENT...: runs `kvs` on the node with an admin token.
kvs_on() {
    local name=$1
    shift
    "$program" token new --key "$keys/ops.key" --scope admin --expires 10m --sub cluster.sh |
        on "$name" "KVS_TOKEN=\$(cat) exec kvs --url \"\$1\" --ca /etc/kvs/ca.pem \"\${@:2}\"" \
            "https://${address[$name]}:$http_port" "$@"
}

# line_of NODE LABEL: prints one field of the node's `kvs status`.
line_of() { kvs_on "$1" status 2>/dev/null | sed -n "s/^$2  *//p"; }

# peers_of NODE: prints the number of live peers, or 0 if the node does not respond.
peers_of() {
    if [[ $(line_of "$1" members) =~ ([0-9]+)\ alive ]]; then say $((BASH_REMATCH[1] - 1)); else say 0; fi
}

# ready NODE PEERS: succeeds if the node is ready, sees at least PEERS live peers and syncs with those
# it is connected to. We cannot compare fingerprints, which rarely match while clients are writing.
ready() {
    (($(peers_of "$1") >= $2)) && kvs_on "$1" status --health ready && kvs_on "$1" sync
} >/dev/null 2>&1

now() { date -u +%Y-%m-%dT%H:%M:%S; }

# wait_ready NODE [PEERS]: waits until `ready` succeeds, or times out.
wait_ready() {
    local end=$((SECONDS + converge_s))
    until ready "$1" "${2:-0}"; do
        ((SECONDS < end)) || return 1
        sleep 1
    done
}

must_be_ready() {
    wait_ready "$@" && return
    kvs_on "$1" status >&2 || on "$1" 'journalctl -u kvs -n 20 --no-pager' >&2 || true
    fail "$1 was not ready and in sync within $converge_s s; see its status above"
}

# voters_of NODE: prints each voter of the strong keys and its state, as the node sees them.
voters_of() { kvs_on "$1" quorum 2>/dev/null | awk 'NF == 2 && $1 != "VOTER" { print $1, $2 }' || true; }

# can_spare NODE: succeeds unless the strong keys work now and would stop without the node. With
# fewer than three voters that cannot be avoided.
can_spare() {
    voters_of "$1" | awk -v node="$1" '
        $2 == "voting" { voting++; if ($1 == node) votes = 1 }
        END { exit NR >= 3 && votes && 2 * voting > NR && 2 * (voting - 1) <= NR }'
}

# keep_majority NODE: waits until the node can be restarted. Another voter may still be returning.
keep_majority() {
    local end=$((SECONDS + converge_s))
    until can_spare "$1"; do
        ((SECONDS < end)) || fail "without $1, the strong keys would have no majority; start the \
missing voter, or replace it with kvs quorum set. The voters: $(voters_of "$1" | paste -sd ,)"
        sleep 1
    done
}

# hand_over_vote NODE: if the node is a voter, replaces it with a running node that is not.
hand_over_vote() {
    local name asked='' voters=() spare=()
    for name in "${hubs[@]}"; do
        if [[ $name != "$1" ]] && kvs_on "$name" status --health live >/dev/null 2>&1; then spare+=("$name"); fi
    done
    asked=${spare[0]:-}
    [[ $asked ]] || return 0
    mapfile -t voters < <(voters_of "$asked" | cut -d ' ' -f 1)
    [[ " ${voters[*]} " == *" $1 "* ]] || return 0
    local count=${#voters[@]} next
    # The voters that remain come first. An even number survives no more failures than one less.
    mapfile -t next < <(printf '%s\n' "${voters[@]}" "${spare[@]}" | awk -v gone="$1" '$0 != gone && !seen[$0]++')
    ((${#next[@]} >= count)) || count=$((${#next[@]} - 1 + ${#next[@]} % 2))
    next=("$(IFS=, && say "${next[*]:0:count}")")
    step "$1" "hand its vote over; the voters become ${next[0]}"
    kvs_on "$asked" quorum set "${next[0]}" >/dev/null || fail "the voters could not be changed; see above"
}

# --- preflight checks -----------------------------------------------------------------------------

# Runs on a host and prints one line per unmet requirement.
# shellcheck disable=SC2016 # expands on the host
host_problems='
    here=$1 now=$2
    command -v systemctl >/dev/null || echo "systemd is not installed"
    off=$(($(date +%s) - now)); off=${off#-}
    ((off < 20)) || echo "the clock is off by $off s; correct it (NTP)"
    free=$(df -Pk /var/lib | awk "NR == 2 { print int(\$4 / 1024) }")
    ((free > 1024)) || echo "/var/lib has only $free MiB free"
    [[ $(ulimit -Hn) == unlimited ]] || (($(ulimit -Hn) >= 4096)) || echo "the open file limit is below 4096"
    ip -o address 2>/dev/null | grep -F " $here/" >/dev/null || echo "does not have the address $here"
    systemctl is-active --quiet kvs || for port in "$3/t" "$4/u" "$5/u"; do
        hex=$(printf ":%04X" "${port%/*}")
        table=udp; [[ $port == */u ]] || table=tcp
        # 0A is the TCP LISTEN state.
        awk -v port="$hex" -v table="$table" "FNR > 1 && substr(\$2, length(\$2) - 4) == port \
            && (table == \"udp\" || \$4 == \"0A\") { found = 1 } END { exit !found }" \
            /proc/net/$table /proc/net/${table}6 2>/dev/null && echo "port ${port%/*} is in use" || true
    done'

# check NODE...: reports all problems on these hosts and exits if there are any.
check() {
    local name found problems=0
    for name in "$@"; do
        found=$(on "$name" "$host_problems" "${address[$name]}" "$(date +%s)" "$http_port" \
            "$gossip_port" "$peer_port" 2>&1) ||
            found="cannot run commands as root through $login@${host[$name]}: $found"
        [[ -z $found ]] || while read -r line; do
            problems=$((problems + 1))
            printf '%-12s %s\n' "$name" "$line" >&2
        done <<<"$found"
    done
    ((problems == 0)) || fail "found $problems problem(s); nothing was changed"
}

# --- local keys -----------------------------------------------------------------------------------

# Generates missing keys and the files for each host.
make_keys() {
    local name nodes=()
    [[ -d $keys ]] || step here "generate cluster keys in $keys" || return 0
    for name in "${names[@]}"; do
        nodes+=("--${kind[$name]}" "$name=${address[$name]}")
        [[ -z ${metered[$name]:-} ]] || nodes+=(--metered "$name")
    done
    "$program" cluster init --dir "$keys" "${nodes[@]}" >/dev/null
}

# certify NODE DIR: issues the node's certificate using the CA in DIR.
certify() { "$program" cert node "$1" --dir "$2" --host "${address[$1]}" --force >/dev/null; }

# --- node files -----------------------------------------------------------------------------------

# Passes inventory settings as environment variables, so we need not know their TOML types.
environment() {
    local setting key
    for setting in "${settings[@]}"; do
        key=${setting%%=*}
        key=${key//./__}
        printf 'KVS_%s=%s\n' "${key^^}" "${setting#*=}"
    done
}

# files_of NODE DIR: assembles the node's /etc/kvs in DIR.
files_of() {
    make_keys
    cp -r "$keys/hosts/$1/." "$2"
    rm "$2/kvs.service"
    environment >"$2/environment"
}

# Unpacks a tar archive from stdin into /etc/kvs. Prints `changed` if any file differs.
# shellcheck disable=SC2016 # expands on the host
take_files='
    id kvs >/dev/null 2>&1 || useradd --system --home-dir /var/lib/kvs --shell /usr/sbin/nologin kvs
    new=$(mktemp -d /etc/kvs.XXXXXX); trap "rm -rf $new" EXIT
    tar -x -C "$new"
    chown -R kvs:kvs "$new"; chmod -R u=rwX,go= "$new"
    diff -r "$new" /etc/kvs >/dev/null 2>&1 && exit
    mkdir -p /etc/kvs
    # Rename each file into place so that the node never reads a partial one.
    (cd "$new" && find . -type f) | while read -r file; do
        mkdir -p "/etc/kvs/$(dirname "$file")"
        cmp -s "$new/$file" "/etc/kvs/$file" || mv "$new/$file" "/etc/kvs/$file"
    done
    chown -R kvs:kvs /etc/kvs; chmod -R u=rwX,go= /etc/kvs
    (cd /etc/kvs/keys && ls) | while read -r key; do
        [[ -e $new/keys/$key || -z $(ls -A "$new/keys") ]] || rm "/etc/kvs/keys/$key"
    done
    echo changed'

# put_files NODE: updates /etc/kvs. Prints `changed` if anything differed.
put_files() {
    local dir status=0
    dir=$(mktemp -d "$ssh_dir/files.XXXXXX")
    files_of "$1" "$dir"
    tar -c -C "$dir" . | on "$1" "$take_files" || status=$?
    rm -rf "$dir"
    return "$status"
}

sum() { sha256sum "$program" | cut -c 1-64; }

# put_program NODE: installs the binary and keeps the old one. Prints `changed` if they differ.
put_program() {
    local sum
    sum=$(sum)
    # shellcheck disable=SC2016 # expands on the host
    if on "$1" 'echo "$1  /usr/local/bin/kvs" | sha256sum --check --status 2>/dev/null' "$sum"; then
        return
    fi
    # shellcheck disable=SC2016 # expands on the host
    on "$1" 'cat >/usr/local/bin/kvs.new; chmod 755 /usr/local/bin/kvs.new
        echo "$1  /usr/local/bin/kvs.new" | sha256sum --check --status
        /usr/local/bin/kvs.new --version >/dev/null
        [[ ! -e /usr/local/bin/kvs ]] || cp -p /usr/local/bin/kvs /usr/local/bin/kvs.before
        mv /usr/local/bin/kvs.new /usr/local/bin/kvs; echo changed' "$sum" <"$program"
}

# put_unit NODE: installs the systemd unit. Prints `changed` if it differed.
put_unit() {
    # shellcheck disable=SC2016 # expands on the host
    on "$1" 'file=/etc/systemd/system/kvs.service; cat >"$file.new"
        if cmp -s "$file.new" "$file"; then rm "$file.new"; exit; fi
        mv "$file.new" "$file"; systemctl daemon-reload; systemctl enable --quiet kvs; echo changed' \
        <"$keys/hosts/$1/kvs.service"
}

is_active() { on "$1" 'systemctl is-active --quiet kvs'; }

# --- commands -------------------------------------------------------------------------------------

# install_on NODE: updates all files. Prints `changed` if the node needs a restart.
install_on() {
    local changed
    changed=$(put_program "$1" && put_files "$1" && put_unit "$1") || return 1
    [[ -z $changed ]] || printf 'changed\n'
}

up() {
    local name changed peers fresh=() stale=()
    check "${names[@]}"
    make_keys
    for name in "${names[@]}"; do
        step "$name" "install or update the binary, configuration and service" || continue
        changed=$(install_on "$name") || fail "$name: the installation failed"
        if ! is_active "$name"; then fresh+=("$name"); elif [[ $changed ]]; then stale+=("$name"); fi
    done
    [[ -z $dry_run ]] || {
        step all "start any stopped nodes and wait for convergence" || return 0
    }
    # Start empty nodes together, because they wait for each other.
    for name in "${fresh[@]}"; do
        step "$name" start
        on "$name" 'systemctl start kvs' || fail "$name failed to start"
    done
    for name in "${fresh[@]}"; do must_be_ready "$name"; done
    for name in "${stale[@]}"; do
        step "$name" "restart to apply the changes"
        keep_majority "$name"
        peers=$(peers_of "$name")
        on "$name" 'systemctl restart kvs' || fail "$name failed to start"
        must_be_ready "$name" "$peers"
    done
    # A site whose UDP traffic is blocked becomes ready too, but alone.
    for name in "${sites[@]}"; do must_be_ready "$name" 1; done
    say "all ${#names[@]} nodes are ready and have converged"
}

status() {
    local name found bad=0
    printf '%-12s %-16s %-9s %-9s %-10s %s\n' node address service version keys state
    for name in "${names[@]}"; do
        found=$(kvs_on "$name" status 2>/dev/null) || found=''
        printf '%-12s %-16s %-9s %-9s %-10s %s\n' "$name" "${address[$name]}" \
            "$(on "$name" 'systemctl is-active kvs || true' 2>/dev/null || printf unreached)" \
            "$(on "$name" 'kvs --version 2>/dev/null | cut -d " " -f 2' 2>/dev/null || printf -- -)" \
            "$(sed -n 's/^keys *//p' <<<"$found")" \
            "$(sed -n 's/^\(syncing\|not ready\|no sync with\|seeds\|certificate\|down\) */\1: /p
                s/^converged *//p' <<<"$found" | paste -sd ';')"
        [[ $found ]] || bad=1
    done
    return "$bad"
}

upgrade() {
    local name changed peers
    check "${names[@]}"
    for name in "${names[@]}"; do
        step "$name" "install the binary, restart and sync with its live peers" || continue
        keep_majority "$name"
        # Count peers first: a freshly started node sees none and would pass without syncing.
        peers=$(peers_of "$name")
        changed=$(put_program "$name") || fail "$name: cannot install the binary"
        if [[ -z $changed ]]; then continue; fi
        on "$name" 'systemctl restart kvs' || true
        wait_ready "$name" "$peers" && continue
        on "$name" 'journalctl -u kvs -n 20 --no-pager' >&2 || true
        step "$name" "did not recover; rolling back"
        on "$name" 'mv /usr/local/bin/kvs.before /usr/local/bin/kvs; systemctl restart kvs'
        must_be_ready "$name"
        fail "$name was rolled back; the remaining nodes were not upgraded"
    done
    [[ $dry_run ]] || say "all nodes run $("$program" --version)"
}

remove() {
    known "$1"
    [[ ${hubs[*]} != "$1" || ${#sites[@]} == 0 ]] ||
        fail "$1 is the only node that the sites can reach; add another node or remove them first"
    step "$1" "leave the cluster and disable the service" || return 0
    hand_over_vote "$1"
    if is_active "$1"; then kvs_on "$1" leave "$1" || fail "$1 failed to leave; see above"; fi
    on "$1" 'systemctl disable --quiet --now kvs' || true
    say "now remove $1 from $inventory and run: deploy/cluster.sh up"
}

# push_files TEXT: updates the files on all nodes and triggers a reload.
push_files() {
    local name
    for name in "${names[@]}"; do
        step "$name" "$1"
        put_files "$name" >/dev/null || fail "$name: cannot write its files; run this command again"
        on "$name" 'systemctl reload kvs'
    done
    for name in "${names[@]}"; do must_be_ready "$name"; done
}

rotate_certs() {
    local name file new=$keys/new
    step all "trust a new CA, switch certificates, then remove the old CA" || return 0
    for name in "${names[@]}"; do must_be_ready "$name"; done
    [[ -f $new/ca.pem ]] || "$program" cert ca --dir "$new" >/dev/null
    grep -Fqf <(sed -n 2p "$new/ca.pem") "$keys/ca.pem" || cat "$new/ca.pem" >>"$keys/ca.pem"
    push_files "trust both the old and the new CA"
    for name in "${names[@]}"; do
        certify "$name" "$new"
        for file in "$name-key.pem" "$name.pem"; do cp "$new/$file" "$keys/$file"; done
    done
    push_files "switch to a certificate from the new CA"
    mv "$new/ca-key.pem" "$keys/ca-key.pem"
    cp "$new/ca.pem" "$keys/ca.pem"
    push_files "trust only the new CA"
    rm -rf "$new"
    say "replaced all certificates; distribute $keys/ca.pem to your clients"
}

rotate_gossip_key() {
    local first=${names[0]} end
    step all "replace the gossip key" || return 0
    for name in "${names[@]}"; do must_be_ready "$name"; done
    "$program" gossip-key rotate --file "$keys/gossip.key" >/dev/null
    put_files "$first" >/dev/null
    end=$((SECONDS + converge_s))
    # The node polls the file every two seconds.
    sleep 3
    while [[ -n $(line_of "$first" 'gossip key') ]]; do
        ((SECONDS < end)) || fail "the rotation timed out: $(line_of "$first" 'gossip key')"
        sleep 1
    done
    for name in "${names[@]}"; do put_files "$name" >/dev/null; done
    say "all nodes are now using the new gossip key"
}

backup() {
    local name made to=${1:-backups}
    made=$(now | tr -d :)Z
    for name in "${names[@]}"; do
        kvs_on "$name" status >/dev/null 2>&1 || continue
        step "$name" "take a backup and copy it to $to/$made" || return 0
        kvs_on "$name" backup "$made" || fail "$name: backup failed"
        mkdir -p "$to" && chmod 700 "$to"
        # shellcheck disable=SC2016 # expands on the host
        on "$name" 'tar -c -C /var/lib/kvs/backups "$1"' "$made" | tar -x -C "$to"
        return
    done
    fail "no node is ready"
}

restore() {
    local first=${names[0]} from=${1:-}
    [[ -f $from/backup.json ]] || usage "restore needs a backup directory, but got ${from:-nothing}"
    check "${names[@]}"
    for name in "${names[@]}"; do
        # Ignore leftovers from a failed restore; the next one cleans them up.
        ! on "$name" 'compgen -G "/var/lib/kvs/data/db*" | grep -qv "[.]partial$"' ||
            fail "$name still has data; run uninstall first, or move /var/lib/kvs away on all nodes"
    done
    step here "create a new secret file to keep old members out" || return 0
    mv "$keys/gossip.key" "$keys/gossip.key.$(date +%s)"
    "$program" gossip-key new --file "$keys/gossip.key" >/dev/null
    step "$first" "restore $from"
    install_on "$first" >/dev/null || fail "$first: the installation failed"
    # shellcheck disable=SC2016 # expands on the host
    tar -c -C "$from" . | on "$first" 'dir=$(mktemp -d); trap "rm -rf $dir" EXIT; tar -x -C "$dir"
        mkdir -p -m 700 /var/lib/kvs
        kvs restore "$dir" --data-dir /var/lib/kvs/data --new-cluster --key-file /etc/kvs/gossip.key
        chown -R kvs:kvs /var/lib/kvs'
    on "$first" 'systemctl start kvs'
    up
}

logs() {
    local name
    [[ -z ${1:-} ]] || known "$1"
    for name in "${names[@]}"; do
        [[ -z ${1:-} || $1 == "$name" ]] || continue
        say "--- $name"
        on "$name" 'journalctl -u kvs -n 30 --no-pager --output cat' || true
    done
}

uninstall() {
    local name answer
    if [[ -z $yes && -z $dry_run ]]; then
        printf 'This deletes all data on %s. Type "delete" to confirm: ' "${names[*]}"
        read -r answer
        [[ $answer == delete ]] || fail "nothing was changed"
    fi
    for name in "${names[@]}"; do
        step "$name" "stop the node and delete its binary, configuration, data and backups" || continue
        on "$name" 'systemctl disable --quiet --now kvs 2>/dev/null || true
            rm -rf /etc/systemd/system/kvs.service /etc/kvs /var/lib/kvs /usr/local/bin/kvs{,.before}
            systemctl daemon-reload; userdel kvs 2>/dev/null || true'
    done
}

while (($# > 0)); do
    case $1 in
        --inventory) inventory=${2:-} && shift ;;
        --dry-run) dry_run=1 ;;
        --yes) yes=1 ;;
        -h | --help)
            sed -n '2,/^set /p' "${BASH_SOURCE[0]}" | sed '$d; s/^# \{0,1\}//'
            exit 0
            ;;
        -*) usage "unknown option: $1" ;;
        *) break ;;
    esac
    shift
done
verb=${1:-}
(($# == 0)) || shift
case $verb in
    up | status | upgrade | rotate-certs | rotate-gossip-key | uninstall) (($# == 0)) || usage "$verb takes no arguments" ;;
    remove | restore) (($# == 1)) || usage "$verb takes one argument" ;;
    backup | logs) (($# <= 1)) || usage "$verb takes at most one argument" ;;
    '') usage "missing command" ;;
    *) usage "unknown command: $verb" ;;
esac
read_inventory
"${verb//-/_}" "$@"
