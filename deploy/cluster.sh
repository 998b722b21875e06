#!/usr/bin/env bash
# Installs, upgrades and manages the members of a kvs cluster over SSH. For sites, see `kvs site`.
#
#   deploy/cluster.sh [--inventory FILE] [--dry-run] [--yes] [--force] COMMAND [ARGUMENTS]
#
#   up                   install, update and start all nodes; new or replaced nodes copy their data
#                        from the others. Reissues certificates that expire soon or no longer fit
#   status               show each node; fails unless all are ready and can sync with each other
#   upgrade              install a new binary one node at a time; a node that then fails to sync
#                        with its live peers is rolled back. A voter is only restarted while the
#                        others have a majority without it
#   remove NODE          hand a node's vote to another, stop it and take it out of the inventory
#   renew-certs          issue new certificates from the same CA; clients notice nothing
#   rotate-certs         replace the CA, which locks out stolen keys; HTTPS clients need the new one.
#                        If a site has not learned it yet, stops while both CAs are trusted
#   rotate-gossip-key    replace the gossip key without downtime
#   backup [DIR]         download a verified backup to DIR (default: backups), from a node that has
#                        just synced with all running nodes
#   restore BACKUP       start a new cluster from a backup after all nodes have lost their data
#   logs [NODE]          show recent log lines
#   uninstall            delete the binary, configuration and data everywhere, after confirmation
#
#   --inventory FILE     hosts and settings (default: cluster.conf); see deploy/cluster.conf
#   --dry-run            print the steps for each host without changing anything
#   --yes                do not ask for confirmation
#   --force              with remove: do not contact the node, because it is lost or stolen
#                        with backup: use any ready node, even if it cannot sync with the others
#                        with rotate-certs: cut off unreachable hosts until `up` reaches them, and
#                        sites that are away until they get a new join string
#
# A command stops at the first failure and is safe to run again. Hosts that cannot be reached are
# skipped and listed, except by remove, rotate-certs and restore, or if they are new.
# Exit status: 0 success, 1 failure, 2 usage error.
set -euo pipefail
unset "${!KVS_@}"

converge_s=${CLUSTER_CONVERGE_S:-120}

inventory=cluster.conf dry_run='' yes='' force=''
keys=keys program='' login=root
names=() settings=()
# `find_hosts` divides `names` into those that ssh can reach and those that it cannot.
present=() absent=()
# `programs` has a binary for each architecture, and `program` is the one that runs here.
declare -A address=() host=() url=() programs=()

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

# read_program PLACE BASE FILE ARCHITECTURE: adds a `program` line.
read_program() {
    local file=$3 architecture=${4/amd64/x86_64}
    architecture=${architecture/arm64/aarch64}
    [[ $file && $architecture =~ ^[a-z0-9_]+$ ]] || usage "$1: expected: program FILE [ARCHITECTURE]"
    [[ -z ${programs[$architecture]:-} ]] ||
        usage "$1: there is a program for $architecture already; name this one's architecture after it"
    [[ $file == /* ]] || file=$2/$file
    if [[ $file == *.deb ]]; then
        # Use only the binary: the package's unit and configuration are for a standalone node.
        mkdir "$ssh_dir/$architecture"
        dpkg-deb --fsys-tarfile "$file" | tar -x -C "$ssh_dir/$architecture" ./usr/bin/kvs ||
            usage "$1: $file does not contain kvs"
        file=$ssh_dir/$architecture/usr/bin/kvs
    fi
    [[ -x $file ]] || usage "$1: $file is not executable; build it first"
    programs[$architecture]=$file
}

read_inventory() {
    local word rest name file architecture base checked
    [[ -r $inventory ]] || usage "cannot read the inventory $inventory; see deploy/cluster.conf for a sample"
    base=$(cd "$(dirname "$inventory")" && pwd)
    # kvs parses the inventory, except for the lines that say where kvs is.
    while read -r file architecture _; do
        read_program "$inventory" "$base" "$file" "${architecture:-$(uname -m)}"
    done < <(awk '{ sub(/[ \t]#.*|\r/, "") } $1 == "program" { print $2, $3 }' "$inventory")
    program=${programs[$(uname -m)]:-$(command -v kvs || true)}
    [[ $program ]] || usage "$inventory: this machine needs kvs too; add a line: program FILE $(uname -m)"
    ((${#programs[@]} > 0)) || programs[$(uname -m)]=$program
    checked=$("$program" cluster inventory "$inventory") || exit 2
    while read -r word rest; do
        name=${rest%% *}
        case $word in
            keys | login) printf -v "$word" %s "$rest" ;;
            set) settings+=("$rest") ;;
            node) names+=("$name") && read -r _ "address[$name]" "host[$name]" "url[$name]" <<<"$rest" ;;
        esac
    done <<<"$checked"
    [[ $keys == /* ]] || keys=$base/$keys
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

find_hosts() {
    local name why status
    for name in "${names[@]}"; do
        status=0
        why=$(on "$name" true 2>&1) || status=$?
        if ((status == 0)); then
            present+=("$name")
            continue
        fi
        # 255 is ssh's own failure. Anything else comes from a host that is running.
        ((status == 255)) || fail "$name: cannot run commands as root through $login@${host[$name]}: $why"
        absent+=("$name")
        printf '%-12s cannot be reached through %s: %s\n' "$name" "$login@${host[$name]}" "$why" >&2
    done
    ((${#present[@]} > 0)) || fail "no host can be reached; nothing was changed"
}

# finish TEXT [COMMAND]: reports success, and how the hosts that were skipped can catch up.
finish() {
    if ((${#absent[@]} == 0)); then
        say "$1"
    else
        say "$1, except for ${absent[*]} (skipped); once reachable, run: deploy/cluster.sh ${2:-up}"
    fi
}

# kvs_on NODE ARGUMENT...: runs `kvs` on the node with an admin token.
kvs_on() {
    local name=$1
    shift
    "$program" token new --key "$keys/ops.key" --scope admin --sub cluster.sh \
        --expires $((converge_s + 600)) |
        on "$name" "KVS_TOKEN=\$(cat) exec kvs --url \"\$1\" --ca /etc/kvs/ca.pem \"\${@:2}\"" \
            "${url[$name]}" "$@"
}

# await NODE ARGUMENT...: runs `kvs cluster wait`, which prints the cause if it fails.
await() { kvs_on "$1" cluster wait --timeout "$converge_s" "${@:2}"; }

# must_sync NODE [PEER...]: waits until the node is ready and has synced with these peers.
must_sync() {
    await "$@" || fail "$1 was not ready and in sync within $converge_s s. Check that UDP ports 7946 \
and 7947 are open between all hosts, and see: deploy/cluster.sh logs $1"
}

is_live() { kvs_on "$1" status --health live >/dev/null 2>&1; }

# prepare_restart NODE: waits until the voters can do without the node. Sets `peers` to the members
# that it syncs with now, because it must sync with them again afterwards.
prepare_restart() {
    peers=()
    is_live "$1" || return 0
    await "$1" --restartable || fail "$1 was not restarted"
    mapfile -t peers < <(kvs_on "$1" members | awk '$2 == "alive" && $3 == "direct" { print $1 }')
}

now() { date -u +%Y-%m-%dT%H:%M:%S; }

# begin_quorum: names the voters of a new cluster. A node that has been emptied must not begin a second
# quorum, so every node in the inventory has to confirm that it knows of none.
begin_quorum() {
    local name voters=${names[0]}
    for name in "${present[@]}"; do
        [[ $(kvs_on "$name" quorum 2>&1) =~ knows\ of\ no\ quorum|generation\ 1,\ epoch\ 0 ]] || return 0
    done
    if ((${#absent[@]} > 0)); then
        say "strong keys do not work yet: only ${absent[*]} could still know their voters"
        return
    fi
    # Two voters would survive no failure, and would stop working twice as often as one.
    ((${#names[@]} < 3)) || voters=${names[0]},${names[1]},${names[2]}
    step "${names[0]}" "begin the quorum with the voters $voters"
    kvs_on "${names[0]}" quorum init "$voters" --force >/dev/null ||
        fail "cannot begin the quorum; see the error above"
}

# forget_removed NODE SECONDS: has the node drop the members that are no longer in the inventory, so
# that they raise no alerts. One that has just been locked out takes some seconds to count as down.
forget_removed() {
    local name end=$((SECONDS + $2))
    for name in $(kvs_on "$1" members | awk 'NR > 1 { print $1 }'); do
        until [[ ${address[$name]:-} ]] || kvs_on "$1" leave "$name" --force >/dev/null 2>&1; do
            ((SECONDS < end)) && sleep 1 && continue
            say "$name is not in $inventory but is still a member; once it is down, run: deploy/cluster.sh up"
            break
        done
    done
}

# hand_over_vote NODE: if the node is a voter, replaces it with a running node that is not. Sets
# `asked` to another running node.
hand_over_vote() {
    local name voters=() spare=()
    for name in "${names[@]}"; do
        if [[ $name != "$1" ]] && is_live "$name"; then spare+=("$name"); fi
    done
    asked=${spare[0]:-}
    [[ $asked ]] || fail "no other node is running, so $1 cannot hand over its vote"
    mapfile -t voters < <(kvs_on "$asked" quorum 2>/dev/null | awk 'NR > 1 && NF == 2 { print $1 }')
    [[ " ${voters[*]} " == *" $1 "* ]] || return 0
    local count=${#voters[@]} next
    # The voters that remain come first. An even number survives no more failures than one less.
    mapfile -t next < <(printf '%s\n' "${voters[@]}" "${spare[@]}" | awk -v gone="$1" '$0 != gone && !seen[$0]++')
    ((${#next[@]} >= count)) || count=$((${#next[@]} - 1 + ${#next[@]} % 2))
    next=("$(IFS=, && say "${next[*]:0:count}")")
    step "$1" "hand its vote over; the voters become ${next[0]}"
    kvs_on "$asked" quorum set "${next[0]}" >/dev/null ||
        fail "$1 is still a voter; see the error above, and kvs quorum --help"
}

# --- preflight checks -----------------------------------------------------------------------------

# Runs on a host and prints one line per unmet requirement.
# shellcheck disable=SC2016 # expands on the host
host_problems='
    here=$1 now=$2 has_keys=$3
    [[ $has_keys || ! -e /etc/kvs/gossip.key ]] ||
        echo "belongs to a cluster whose keys are not here; correct \`keys\` in the inventory"
    command -v systemctl >/dev/null || echo "systemd is not installed"
    off=$(($(date +%s) - now)); off=${off#-}
    ((off < 20)) || echo "the clock is off by $off s; correct it (NTP)"
    free=$(df -Pk /var/lib | awk "NR == 2 { print int(\$4 / 1024) }")
    ((free > 1024)) || echo "/var/lib has only $free MiB free"
    [[ $(ulimit -Hn) == unlimited ]] || (($(ulimit -Hn) >= 4096)) || echo "the open file limit is below 4096"
    # Like kvs, prefer IPv4.
    ip=$({ getent ahostsv4 "$here" || getent ahostsv6 "$here" || true; } | awk "NR == 1 { print \$1 }")
    if [[ $ip != "$here" && ($ip == 127.* || $ip == ::1) ]]; then
        echo "resolves $here to $ip, which no other host can reach; correct /etc/hosts, or use an IP address"
    elif [[ -z $ip || -z $(ip -o address show to "$ip") ]]; then
        echo "does not have the address $here"
    fi
    systemctl is-active --quiet kvs || for port in t:8080 u:7946 u:7947; do
        [[ -z $(ss -Hln"${port%:*}" "sport = :${port#*:}") ]] || echo "port ${port#*:} is in use"
    done'

# check NODE...: reports all problems on these hosts and exits if there are any.
check() {
    local name found problems=0 has_keys=''
    [[ ! -f $keys/gossip.key ]] || has_keys=1
    for name in "$@"; do
        found=$(on "$name" "$host_problems" "${address[$name]}" "$(date +%s)" "$has_keys" 2>&1) ||
            found="cannot run commands as root through $login@${host[$name]}: $found"
        [[ -z $found ]] || while read -r line; do
            problems=$((problems + 1))
            printf '%-12s %s\n' "$name" "$line" >&2
        done <<<"$found"
        (program_for "$name" >/dev/null) || problems=$((problems + 1))
    done
    ((problems == 0)) || fail "found $problems problem(s); nothing was changed"
}

# --- local keys -----------------------------------------------------------------------------------

# Generates missing keys, reissues stale certificates and writes the files for each host.
make_keys() {
    local name nodes=()
    [[ -d $keys ]] || step here "generate cluster keys in $keys" || return 0
    for name in "${names[@]}"; do nodes+=(--node "$name=${address[$name]}"); done
    "$program" cluster init --dir "$keys" "${nodes[@]}" >/dev/null
}

# Gives every node a new key and a certificate for the same hosts, signed with ca-key.pem.
certify_all() {
    local name
    for name in "${names[@]}"; do "$program" cert node "$name" --dir "$keys" --force >/dev/null; done
}

# Fails unless the keys exist. Creating others would lock us out of the cluster.
need_keys() {
    [[ -f $keys/ops.key ]] ||
        fail "$keys has no keys; correct \`keys\` in $inventory, or run: deploy/cluster.sh up"
}

# --- node files -----------------------------------------------------------------------------------

# A host notes in /etc/kvs.restart what it has installed but is not running yet, so that a command
# that is run again after a failure still restarts it.

# Unpacks a tar archive from stdin into /etc/kvs.
# shellcheck disable=SC2016 # expands on the host
take_files='
    id kvs >/dev/null 2>&1 || useradd --system --home-dir /var/lib/kvs --shell /usr/sbin/nologin kvs
    new=$(mktemp -d /etc/kvs.XXXXXX); trap "rm -rf $new" EXIT
    tar -x -C "$new"
    chown -R kvs:kvs "$new"; chmod -R u=rwX,go= "$new"
    install -d -m 700 -o kvs -g kvs /etc/kvs /etc/kvs/keys
    [[ ! -d $new/keys ]] || ls /etc/kvs/keys | while read -r key; do
        [[ -e $new/keys/$key ]] || rm "/etc/kvs/keys/$key"
    done
    (cd "$new" && find . -type f) | while read -r file; do
        ! cmp -s "$new/$file" "/etc/kvs/$file" || continue
        # A node reloads its keys and certificates by itself.
        [[ $file == *.pem || $file == *.key ]] || echo settings >>/etc/kvs.restart
        # Rename each file into place so that the node never reads a partial one.
        mv "$new/$file" "/etc/kvs/$file"
    done'

# put_files NODE: updates /etc/kvs, except for the secret file.
put_files() {
    printf '%s\n' "${settings[@]}" >"$keys/hosts/$1/environment"
    tar -c -C "$keys/hosts/$1" --exclude kvs.service --exclude gossip.key . | on "$1" "$take_files" ||
        fail "$1: cannot write its files; run this command again"
}

# put_secret NODE: updates the secret file. A running node sends the key in it to all of its peers, so
# it must have passed `reload` first. Otherwise one of them could be a thief.
put_secret() {
    tar -c -C "$keys" gossip.key | on "$1" "$take_files" ||
        fail "$1: cannot write its secret file; run this command again"
}

# reload NODE: waits until a running node uses its new certificates, and has therefore closed the
# connections that they do not trust. This asks nothing of its peers, which a thief could prevent.
reload() {
    on "$1" 'systemctl reload kvs'
    await "$1" --certificates /etc/kvs || fail "$1 is not using its new certificates"
}

# program_for NODE: prints the binary for the node's architecture.
program_for() {
    local architecture
    architecture=$(on "$1" 'uname -m') || fail "$1 cannot be reached"
    [[ ${programs[$architecture]:-} ]] ||
        fail "$1 needs another binary; add a line to $inventory: program FILE $architecture"
    say "${programs[$architecture]}"
}

# put_program NODE: installs the binary and keeps the old one.
put_program() {
    local file sum
    file=$(program_for "$1") || exit
    sum=$(sha256sum <"$file" | cut -c 1-64)
    # shellcheck disable=SC2016 # expands on the host
    if on "$1" 'echo "$1  /usr/local/bin/kvs" | sha256sum --check --status 2>/dev/null' "$sum"; then
        return
    fi
    # shellcheck disable=SC2016 # expands on the host
    on "$1" 'cat >/usr/local/bin/kvs.new; chmod 755 /usr/local/bin/kvs.new
        echo "$1  /usr/local/bin/kvs.new" | sha256sum --check --status
        /usr/local/bin/kvs.new --version >/dev/null
        [[ ! -e /usr/local/bin/kvs ]] || cp -p /usr/local/bin/kvs /usr/local/bin/kvs.before
        echo binary >>/etc/kvs.restart
        mv /usr/local/bin/kvs.new /usr/local/bin/kvs' "$sum" <"$file" ||
        fail "$1: cannot install the binary"
}

# put_unit NODE: installs the systemd unit.
put_unit() {
    # shellcheck disable=SC2016 # expands on the host
    on "$1" 'file=/etc/systemd/system/kvs.service; cat >"$file.new"
        cmp -s "$file.new" "$file" || echo unit >>/etc/kvs.restart
        mv "$file.new" "$file"; systemctl daemon-reload; systemctl enable --quiet kvs' \
        <"$keys/hosts/$1/kvs.service" || fail "$1: cannot install the service"
}

# holds NODE SCRIPT: runs a test on the node. A broken connection must not pass for a "no".
holds() {
    local status=0
    on "$@" || status=$?
    ((status != 255)) || fail "lost the connection to $1; run this command again"
    return "$status"
}

is_active() { holds "$1" 'systemctl is-active --quiet kvs'; }

is_stale() { holds "$1" 'test -e /etc/kvs.restart'; }

restart() { on "$1" 'systemctl restart kvs; rm -f /etc/kvs.restart'; }

# --- commands -------------------------------------------------------------------------------------

# install_on NODE: updates everything except the secret file.
install_on() {
    put_program "$1"
    put_files "$1"
    put_unit "$1"
}

up() {
    local name peers fresh=() running=()
    find_hosts
    for name in "${absent[@]}"; do
        [[ -f $keys/$name.pem ]] || fail "$name is new and cannot be reached; nothing was changed"
    done
    check "${present[@]}"
    [[ $dry_run && -d $keys ]] || make_keys
    for name in "${present[@]}"; do
        step "$name" "install or update the binary, configuration and service" || continue
        install_on "$name"
        if is_active "$name"; then running+=("$name"); else fresh+=("$name"); fi
    done
    [[ -z $dry_run ]] || {
        step all "start any stopped nodes and wait for convergence" || return 0
    }
    # Start empty nodes together, because they wait for each other.
    for name in "${fresh[@]}"; do
        step "$name" start
        put_secret "$name"
        restart "$name" || fail "$name failed to start"
    done
    # A node that has missed a rotation cannot sync with the others until it has its new files.
    for name in "${running[@]}"; do
        # One whose address has changed does not answer before its restart.
        is_live "$name" || ! is_stale "$name" || continue
        reload "$name"
        put_secret "$name"
    done
    for name in "${fresh[@]}"; do must_sync "$name"; done
    for name in "${running[@]}"; do
        is_stale "$name" || continue
        step "$name" "restart to apply the changes"
        prepare_restart "$name"
        restart "$name" || fail "$name failed to start"
        put_secret "$name"
        must_sync "$name" "${peers[@]}"
    done
    for name in "${present[@]}"; do must_sync "$name" "${present[@]}"; done
    forget_removed "${present[0]}" 20
    begin_quorum
    finish "all ${#names[@]} nodes are ready and have converged"
}

status() {
    local name found state bad=0
    printf '%-12s %-16s %-9s %-9s %-10s %s\n' node address service version keys state
    for name in "${names[@]}"; do
        state=$(converge_s=1 await "$name" "${names[@]}" 2>&1) && state='ready and in sync' || bad=1
        found=$(kvs_on "$name" status 2>/dev/null) || found=''
        printf '%-12s %-16s %-9s %-9s %-10s %s\n' "$name" "${address[$name]}" \
            "$(on "$name" 'systemctl is-active kvs || true' 2>/dev/null || printf unreached)" \
            "$(on "$name" 'kvs --version 2>/dev/null | cut -d " " -f 2' 2>/dev/null || printf -- -)" \
            "$(sed -n 's/^keys *//p' <<<"$found")" "${state#kvs: }"
        sed -En '/are available/!s/^(backup|certificate|down|quorum) +/             \1: /p' <<<"$found"
    done
    return "$bad"
}

upgrade() {
    local name peers
    find_hosts
    check "${present[@]}"
    for name in "${present[@]}"; do
        step "$name" "install the binary, restart and sync with its live peers" || continue
        prepare_restart "$name"
        put_program "$name"
        if ! holds "$name" 'grep -qs binary /etc/kvs.restart'; then
            is_active "$name" || fail "$name is not running; run: deploy/cluster.sh up"
            continue
        fi
        restart "$name" || true
        await "$name" "${peers[@]}" && continue
        on "$name" 'journalctl -u kvs -n 20 --no-pager' >&2 || true
        step "$name" "did not recover; rolling back"
        on "$name" 'mv /usr/local/bin/kvs.before /usr/local/bin/kvs'
        restart "$name"
        must_sync "$name"
        fail "$name was rolled back; the remaining nodes were not upgraded"
    done
    [[ $dry_run ]] || finish "all nodes run $(on "${present[0]}" 'kvs --version')" upgrade
}

# drop NODE: takes the node out of the inventory, so that no later command sends it new keys.
drop() {
    sed -E -i --follow-symlinks "s/^[[:space:]]*node[[:space:]]+${1//./\\.}[[:space:]]/#&/" "$inventory"
    rm -rf "$keys/hosts/$1" "$keys/$1.pem" "$keys/$1-key.pem"
    unset "address[$1]"
}

remove() {
    known "$1"
    ((${#names[@]} > 1)) || fail "$1 is the last node; use uninstall"
    [[ $dry_run ]] || need_keys
    if [[ $force ]]; then
        abandon "$1"
        return
    fi
    step "$1" "leave the cluster and disable the service" || return 0
    on "$1" true || fail "$1 cannot be reached, so nothing was changed; if it is lost or stolen, \
run: deploy/cluster.sh --force remove $1"
    is_active "$1" || fail "$1 is not running, so it cannot hand over its writes; start it with up, \
or give them up with: deploy/cluster.sh --force remove $1"
    hand_over_vote "$1"
    kvs_on "$1" leave "$1" || fail "$1 failed to leave; see above"
    drop "$1"
    on "$1" 'systemctl disable --quiet --now kvs' ||
        fail "$1 has left, but rejoins when it boots; run there: systemctl disable --now kvs"
    say "removed $1, also from $inventory; now run: deploy/cluster.sh up"
    say "its keys stay valid until you run: deploy/cluster.sh rotate-certs"
}

# abandon NODE: removes a node without contacting it. Whoever has it would get our admin token.
abandon() {
    step "$1" "take it out of the inventory and create the CA that will lock it out" || return 0
    # If a rotation is under way, the node may already have a certificate from that CA.
    if [[ ! -f $keys/new/ca.pem ]] || trusts_new_ca; then
        "$program" cert ca --dir "$keys/new" --force >/dev/null
    fi
    # This comes first, because a thief can keep the voters from changing.
    drop "$1"
    say "removed $1 from $inventory, but its keys still work. To lock it out, give $keys/new/ca.pem \
to your HTTPS clients and run: deploy/cluster.sh rotate-certs, and then rotate-gossip-key"
    hand_over_vote "$1"
    forget_removed "$asked" 0
}

# push_files TEXT: updates the certificates on all nodes, and waits until they are in use.
push_files() {
    local name
    make_keys
    for name in "${present[@]}"; do
        step "$name" "$1"
        put_files "$name"
        if is_active "$name"; then reload "$name"; fi
    done
}

renew_certs() {
    step all "issue new certificates from the same CA" || return 0
    find_hosts
    certify_all
    push_files "switch to a new certificate"
    finish "renewed all certificates"
}

trusts_new_ca() { [[ $(<"$keys/ca.pem") == *"$(<"$keys/new/ca.pem")"* ]]; }

# sites_away_since TIME: prints the sites that have not been connected since then, on one line.
sites_away_since() {
    local name listed
    for name in "${present[@]}"; do
        listed=$(kvs_on "$name" site list -o json 2>/dev/null) || continue
        tr ',{' '\n' <<<"$listed" | awk -F '"' -v since="$1" '
            $2 == "name" { away[site = $4] }
            $2 == "state" && $4 == "connected" || $2 == "last_contact_at" && $4 > since { delete away[site] }
            END { for (site in away) print site }' | sort | paste -sd ' '
        return
    done
    return 1
}

rotate_certs() {
    local new=$keys/new away
    step all "trust a new CA, switch certificates, then remove the old CA" || return 0
    find_hosts
    [[ ${#absent[@]} == 0 || $force ]] || fail "a new CA would cut off ${absent[*]}; nothing was \
changed. To accept that, add --force. If you only need new certificates, use renew-certs"
    [[ -f $new/ca.pem ]] || "$program" cert ca --dir "$new" >/dev/null
    if ! trusts_new_ca; then
        rm -f "$new/trusted-at"
        cat "$new/ca.pem" >>"$keys/ca.pem"
    fi
    push_files "trust both the old and the new CA"
    # A site learns the new CA from a hub that still has a certificate from the old one.
    [[ -s $new/trusted-at ]] || now >"$new/trusted-at"
    away=$(sites_away_since "$(<"$new/trusted-at")") || away='(unknown, because no node lists them)'
    [[ -z $away || $force ]] || fail "the nodes now trust both CAs, so no stolen key is locked out \
yet. These sites have not learned the new CA: $away. Run this command again once each has been \
connected, or add --force to cut them off"
    cp "$new/ca-key.pem" "$keys/ca-key.pem"
    certify_all
    push_files "switch to a certificate from the new CA"
    cp "$new/ca.pem" "$keys/ca.pem"
    push_files "trust only the new CA"
    rm -rf "$new"
    finish "replaced the CA and all certificates"
    say "HTTPS clients now need $keys/ca.pem"
    [[ -z $away ]] || say "these sites need a new join string from kvs site rekey: $away"
}

rotate_gossip_key() {
    local name running=()
    [[ ! -e $keys/new ]] || fail "the nodes may still trust a stolen certificate, and would send \
its holder the new key; first run: deploy/cluster.sh rotate-certs"
    step all "replace the gossip key" || return 0
    find_hosts
    for name in "${present[@]}"; do
        is_active "$name" || continue
        cat "$keys/ca.pem" "$keys/$name.pem" | on "$name" 'cmp -s - <(cat /etc/kvs/{ca,node}.pem)' ||
            fail "$name does not have the certificates in $keys; first run: deploy/cluster.sh up"
        reload "$name"
        running+=("$name")
    done
    ((${#running[@]} > 0)) || fail "no node is running; first run: deploy/cluster.sh up"
    "$program" gossip-key rotate --file "$keys/gossip.key" >/dev/null
    make_keys
    for name in "${present[@]}"; do put_secret "$name"; done
    # A node polls the file every two seconds.
    sleep 3
    for name in "${running[@]}"; do
        await "$name" --gossip-key || fail "the rotation timed out on $name"
    done
    finish "all nodes have the new gossip key"
}

backup() {
    local name made from='' running=() to=${1:-backups}
    made=download-$(now | tr -d :)Z
    step all "sync, take a backup on one node and move it to $to/$made" || return 0
    find_hosts
    for name in "${present[@]}"; do
        if is_active "$name"; then running+=("$name"); fi
        if [[ -z $from ]] && kvs_on "$name" status --health ready >/dev/null; then from=$name; fi
    done
    [[ $from ]] || fail "no node is ready"
    [[ $force ]] || await "$from" "${running[@]}" ||
        fail "a backup of $from could lack the other nodes' writes; to accept that, add --force"
    (umask 077 && mkdir -p "$to/$made.partial")
    kvs_on "$from" backup "$made" || fail "$from: backup failed"
    # shellcheck disable=SC2016 # expands on the host
    on "$from" 'trap "rm -rf $1" EXIT; tar -c -C "$1" .' "/var/lib/kvs/backups/$made" |
        tar -x --no-same-owner -C "$to/$made.partial" || fail "the download failed; run this command again"
    "$program" verify --data-dir "$to/$made.partial" >/dev/null || fail "$to/$made.partial is damaged"
    mv "$to/$made.partial" "$to/$made"
    say "downloaded and verified $to/$made from $from"
}

restore() {
    local first=${names[0]} from=${1:-}
    [[ -f $from/backup.json ]] || usage "restore needs a backup directory, but got ${from:-nothing}"
    "$program" verify --data-dir "$from" >/dev/null || fail "$from is damaged; nothing was changed"
    check "${names[@]}"
    for name in "${names[@]}"; do
        # Ignore leftovers from a failed restore; the next one cleans them up.
        ! holds "$name" 'compgen -G "/var/lib/kvs/data/db*" | grep -qv "[.]partial$"' ||
            fail "$name still has data; run uninstall first, or move /var/lib/kvs away on all nodes"
    done
    step here "create a new secret file to keep old members out" || return 0
    [[ ! -e $keys/gossip.key ]] || mv "$keys/gossip.key" "$keys/gossip-$(date +%s).key"
    make_keys
    step "$first" "restore $from"
    install_on "$first"
    put_secret "$first"
    # shellcheck disable=SC2016 # expands on the host
    tar -c -C "$from" . | on "$first" 'dir=$(mktemp -d); trap "rm -rf $dir" EXIT; tar -x -C "$dir"
        mkdir -p -m 700 /var/lib/kvs
        kvs restore "$dir" --data-dir /var/lib/kvs/data --new-cluster --key-file /etc/kvs/gossip.key
        chown -R kvs:kvs /var/lib/kvs'
    restart "$first"
    up
}

logs() {
    local name bad=0
    [[ -z ${1:-} ]] || known "$1"
    for name in "${names[@]}"; do
        [[ -z ${1:-} || $1 == "$name" ]] || continue
        say "--- $name"
        on "$name" 'journalctl -u kvs -n 30 --no-pager --output cat' || bad=1
    done
    return "$bad"
}

uninstall() {
    local name answer
    if [[ -z $yes && -z $dry_run ]]; then
        printf 'This deletes all data on %s. Type "delete" to confirm: ' "${names[*]}"
        read -r answer
        [[ $answer == delete ]] || fail "nothing was changed"
    fi
    find_hosts
    for name in "${present[@]}"; do
        step "$name" "stop the node and delete its binary, configuration, data and backups" || continue
        on "$name" 'systemctl disable --quiet --now kvs 2>/dev/null || true
            ! systemctl is-active --quiet kvs || { echo "cannot stop the service" >&2; exit 1; }
            rm -rf /etc/systemd/system/kvs.service /etc/kvs{,.restart} /run/kvs /var/lib/kvs /usr/local/bin/kvs{,.before}
            systemctl daemon-reload; userdel kvs 2>/dev/null || true'
    done
    ((${#absent[@]} == 0)) || fail "the data and keys are still on ${absent[*]}; run this command again"
}

while (($# > 0)); do
    case $1 in
        --inventory) inventory=${2:-} && shift ;;
        --dry-run) dry_run=1 ;;
        --yes) yes=1 ;;
        --force) force=1 ;;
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
    up | status | upgrade | renew-certs | rotate-certs | rotate-gossip-key | uninstall)
        (($# == 0)) || usage "$verb takes no arguments"
        ;;
    remove | restore) (($# == 1)) || usage "$verb takes one argument" ;;
    backup | logs) (($# <= 1)) || usage "$verb takes at most one argument" ;;
    '') usage "missing command" ;;
    *) usage "unknown command: $verb" ;;
esac
read_inventory
[[ $dry_run || $verb =~ ^(up|remove|restore|logs|uninstall)$ ]] || need_keys
"${verb//-/_}" "$@"
