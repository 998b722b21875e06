# shellcheck shell=bash
# Runs on a host, as root: ACTION RECORD URL PATIENCE [ARGUMENT...]
#
# RECORD is the checksum of the record that the plan expects here, or `-` for an action that changes
# nothing. Files arrive on stdin, as a tar archive. The node and its binary may be those of 0.6.0.
set -euo pipefail
action=$1 expected=$2 url=$3 patience=$4
shift 4
# sudo's PATH may lack these.
export PATH=/usr/local/bin:$PATH:/usr/sbin:/sbin LC_ALL=C
# The node loads hidden files too.
shopt -s dotglob
# An update may replace the package's kvs with one in another directory.
set +h
unset "${!KVS_@}" {https,all}_proxy {HTTPS,ALL}_PROXY
umask 077

program=/usr/local/bin/kvs unit=/etc/systemd/system/kvs.service data=/var/lib/kvs/data
release=("$program" "$unit" /etc/kvs/kvs.toml /etc/kvs/environment)
# These exist while the node has yet to restart, while the release before is kept, once the node has
# left, and during a restore.
stale=/etc/kvs.restart before=/var/lib/kvs.before left=/etc/kvs.left cleared=/etc/kvs.cleared
# No token of the operator's ever comes here, because the host may be in a thief's hands.
client=(kvs --url unix:/run/kvs/kvs.sock)

work=$(mktemp -d -p /var/lib kvs.XXXXXX 2>/dev/null || mktemp -d)
trash=("$work")
exec 3>&2
trap 'cat "$work/log" >&3 2>/dev/null || true; rm -rf "${trash[@]}"' EXIT

# fail MESSAGE [STATUS]
fail() {
    printf '%s\n' "$1" >&2
    exit "${2:-1}"
}

# retry SECONDS COMMAND...: shows only the last attempt's error.
retry() {
    local end=$((SECONDS + $1))
    until "${@:2}" >/dev/null 2>"$work/error"; do
        ((SECONDS < end)) || { cat "$work/error" >&2 && return 1; }
        sleep 0.5
    done
}

# --- the service and its node ---------------------------------------------------------------------

# The lock must not pass to anything that outlives this script.
service() { timeout "$patience" systemctl "$@" 9<&-; }

is_active() {
    local why
    why=$(service is-active --quiet kvs 2>&1) && return
    if (($? == 124)) || [[ $why ]]; then fail "cannot tell whether kvs is running: $why"; fi
    return 1
}

restart() {
    service daemon-reload && service enable --quiet kvs && service restart kvs &&
        rm -f "$stale" "$left" "$cleared"
}

stop() {
    service disable --quiet --now kvs 2>/dev/null || [[ ! -e $unit ]] || fail "cannot disable the service"
    ! is_active || fail "cannot stop the service"
}

connect() { retry 10 timeout 10 "${client[@]}" mode; }

# URL has the host's own address, because a host behind NAT may not reach its public one.
https=(kvs --url "$url" --ca /etc/kvs/ca.pem status --health live)

ask() { connect && "${client[@]}" "$@" >/dev/null; }

await() { ask cluster wait --timeout "$patience" "$@"; }

show_log() { journalctl -u kvs -n "$1" --no-pager --output cat; }

# --- files ----------------------------------------------------------------------------------------

# place FROM TO [OPTION...]: the node never reads half a file, not even after a power cut.
place() { draft "$@" && mv "$2.new" "$2"; }

# draft FROM TO [OPTION...]: writes TO.new, which is removed on exit so that it cannot keep a disk full.
draft() { trash+=("$2.new") && install "${@:3}" "$1" "$2.new" && sync "$2.new"; }

# A look must not see a step that is still moving files. The caller opens the lock as descriptor 7.
files_lock=/run/kvs-files.lock
lock_files() { flock --wait "$patience" 7 || fail "another command is using /etc/kvs"; }

# Stages all files, with the record last, and then moves them into place in the same order. So after
# an interruption, the next command can tell a file that never arrived from one that was deleted.
put_files() {
    local verb name
    lock_files
    id kvs &>/dev/null || useradd --system --user-group --home-dir /var/lib/kvs --shell /usr/sbin/nologin kvs
    install -d -m 750 -o root -g kvs /etc/kvs /etc/kvs/keys
    while read -r verb name; do
        case $verb/$name in
            put/kvs.service) place "$work/files/$name" "$unit" -m 644 ;;
            put/*) place "$work/files/$name" "/etc/kvs/$name.staged" -m 600 -o kvs -g kvs ;;
        esac || fail "cannot write $name"
    done <"$work/list"
    sync /etc/kvs/keys /etc/kvs
    while read -r verb name; do
        case $verb/$name in
            put/kvs.service) ;;
            put/*) mv "/etc/kvs/$name.staged" "/etc/kvs/$name" ;;
            *) rm -f "/etc/kvs/$name" ;;
        esac || fail "cannot change $name"
    done <"$work/list"
    sync /etc/kvs /etc/kvs/keys
} 7>"$files_lock"

draft_program() {
    [[ -e $work/kvs ]] || return 0
    draft "$work/kvs" "$program" -m 755 || fail "cannot write $program"
    "$program.new" --version >/dev/null || fail "the new binary does not run here"
}

switch_program() { [[ ! -e $work/kvs ]] || mv "$program.new" "$program"; }

put_program() {
    draft_program
    switch_program
}

# The name of a database says what format it has.
formats() { find "$data/" -maxdepth 1 -regex '.*/db-[0-9]+' 2>/dev/null | sort || true; }

# Whether the binary that is kept may be unable to open the data.
has_migrated() { [[ ! -e $before/formats || $(<"$before/formats") != "$(formats)" ]]; }

keep_release() {
    local file
    # $work may be on another file system, and a move from there could stop halfway.
    trash+=("$before.new")
    rm -rf "$before.new"
    mkdir "$before.new"
    for file in "${release[@]}"; do [[ ! -e $file ]] || cp -p "$file" "$before.new"; done
    formats >"$before.new/formats"
    mv "$before.new" "$before"
    sync -f "$before"
}

# Puts back the files of a release whose successor has not proven itself. Migrated data keeps its binary.
undo_release() {
    local file kept
    [[ -d $before ]] || return 0
    touch "$stale"
    for file in "${release[@]}"; do
        if [[ $file == "$program" ]] && has_migrated; then continue; fi
        kept=$before/${file##*/}
        trash+=("$file.new")
        if [[ -e $kept ]]; then cp -p "$kept" "$file.new" && mv "$file.new" "$file"; else rm -f "$file"; fi ||
            fail "cannot put $file back"
    done
    mv "$before" "$work/undone"
}

# --- actions that change nothing ------------------------------------------------------------------

# fact NAME: prints stdin as a line that survives whatever a login script prints around it.
fact() {
    local value
    value=$(base64 -w 0)
    printf '\n=%s %s\n' "$value" "$1"
}

# problems ADDRESS NOW: prints one line for each unmet requirement.
problems() {
    local off=$(($(date +%s) - $2)) free ip port
    command -v systemctl >/dev/null || { echo "systemd is not installed" && return; }
    ((${off#-} < 20)) || echo "the clock is off by ${off#-} s; correct it (NTP)"
    free=$(df -Pk /var/lib | awk 'NR == 2 { print int($4 / 1024) }')
    ((free > 1024)) || echo "/var/lib has only $free MiB free"
    [[ $(ulimit -Hn) == unlimited ]] || (($(ulimit -Hn) >= 4096)) || echo "the open file limit is below 4096"
    # Like kvs, prefer IPv4.
    ip=$({ getent ahostsv4 "$1" || getent ahostsv6 "$1" || true; } | awk 'NR == 1 { print $1 }')
    if [[ $ip != "$1" && ($ip == 127.* || $ip == ::1) ]]; then
        echo "resolves $1 to $ip, which no other host can reach; correct /etc/hosts, or use an IP address"
    elif [[ -z $ip || -z $(ip -o address show to "$ip") ]]; then
        echo "does not have the address $1; if it is behind NAT, add a \`nat\` line to the inventory"
    elif ! is_active; then
        for port in t:8080 u:7946 u:7947; do
            [[ -z $(ss -Hln"${port%:*}" "sport = :${port#*:} and ( src [$ip] or src 0.0.0.0 or src [::] )") ]] ||
                echo "port ${port#*:} is in use"
        done
    fi
}

look_at_files() {
    local file
    lock_files
    for file in /etc/kvs/{deployment.json,{ca,node,node-key}.pem,gossip.key,kvs.toml,environment,keys/*.pem}{,.staged}; do
        [[ $file != *[![:print:]]* ]] || fail "delete or rename ${file@Q}"
        [[ ! -f $file ]] || fact "file ${file#/etc/kvs/}" <"$file"
    done
} 7>"$files_lock"

# do_look [install ADDRESS NOW | sites | access | sync NAME...]
do_look() {
    local file
    if [[ ${1:-} == install ]]; then
        problems "$2" "$3" | fact problems
        uname -m | fact architecture
        [[ ! -e $program ]] || sha256sum <"$program" | cut -c 1-64 | fact program
    fi
    look_at_files
    { timeout 10 kvs --version 2>/dev/null || true; } | fact version
    [[ ! -f $unit ]] || fact 'file kvs.service' <"$unit"
    [[ ! -e $stale ]] || fact stale </dev/null
    [[ ! -e $before ]] || fact unproven </dev/null
    [[ ! -e $left ]] || fact left </dev/null
    [[ ! -e $cleared ]] || fact cleared </dev/null
    for file in "$data"/db*; do [[ ! -e $file || $file == *.partial ]] || fact data </dev/null; done
    if command -v systemctl >/dev/null && is_active; then
        fact active </dev/null
        if connect 2>/dev/null; then look_at_node "$@"; fi
    fi
    fact end </dev/null
}

# An error is an answer too, in JSON.
question() { { timeout 70 "${client[@]}" -o json "${@:2}" 2>&1 || true; } | fact "$1"; }

# attempt SECONDS COMMAND...
attempt() { timeout "$@" -o json >/dev/null 2>"$work/error" || fact failure <"$work/error"; }

# Searches all keys, because a thief may have applied a prefix that no site has reported on yet.
manifests() { timeout 50 "${client[@]}" -o json scan | sed -n '\|/\.kvs-manifest/head"|p'; }

look_at_node() {
    question cluster status
    question quorum quorum
    case ${1:-} in
        sites | install) question sites site list ;;
        access)
            question sites site list
            if manifests >"$work/manifests"; then fact manifests <"$work/manifests"; fi
            ;;
        sync)
            attempt 70 "${client[@]}" cluster wait --timeout 1 "${@:2}"
            attempt 70 "${client[@]}" ls strong/kvs --consistency quorum
            attempt 20 "${https[@]}"
            ;;
    esac
}

do_ask() { ask "$@"; }

do_sync() { await "$@"; }

do_https() { retry 10 timeout 20 "${https[@]}"; }

do_read() { connect && retry $((patience < 30 ? patience : 30)) "${client[@]}" ls strong/kvs --consistency quorum; }

# A node polls its secret file every two seconds.
do_gossip() { sleep 3 && await --gossip-key; }

is_forgotten() {
    local members
    members=$("${client[@]}" -o json members) && [[ ${members//[[:space:]]/} != *"\"name\":\"$1\""* ]]
}

forget() { is_forgotten "$1" || { "${client[@]}" leave "$1" --force && retry 10 is_forgotten "$1"; }; }

# do_forget NAME SECONDS: a member that has just been locked out takes a while to count as down.
do_forget() {
    connect
    retry "$2" forget "$1" 2>/dev/null ||
        echo "$1 still counts as a member, until it is down or locked out and \`up\` has run" >&2
}

# do_backup NAME: prints it as a tar archive.
do_backup() {
    ask backup "$1"
    trash+=("/var/lib/kvs/backups/$1")
    printf '\n= archive\n'
    tar -c -C "/var/lib/kvs/backups/$1" .
}

do_logs() { echo "--- $1" && show_log 30; }

# --- actions that change the host -----------------------------------------------------------------

# The new record says how far an interrupted step got. Its staged record goes before its files, which
# would otherwise seem to have been installed.
do_claim() {
    lock_files
    mkdir -p /etc/kvs
    place "$work/files/deployment.json" /etc/kvs/deployment.json -m 600
    rm -f /etc/kvs/{deployment.json,*,keys/*}.staged
} 7>"$files_lock"

# do_install RELOADS: a node that uses the new files has closed the connections that they do not
# trust. This asks nothing of its peers, which a thief could prevent.
do_install() {
    put_files
    [[ $1 == false ]] || { service reload kvs && await --certificates /etc/kvs; }
}

# A new binary has to prove itself first, unless the node cannot start without it.
do_start() {
    undo_release
    touch "$stale"
    put_files
    # On a reinstalled host, the user kvs may have another id than the owner of the old disk's files.
    [[ -e $program ]] || chown -fR kvs:kvs /var/lib/kvs/backups || true
    chown -fR kvs:kvs "$data" /etc/kvs/gossip.key || true
    chmod 600 /etc/kvs/gossip.key
    if [[ -e $program ]] && restart; then return; fi
    if [[ -e $work/kvs ]]; then
        put_program
        restart && return
    fi
    show_log 20 || true
    fail "the node did not start"
}

# do_update MAY_VOTE PEER...: the node must serve HTTPS afterwards, and sync with these peers.
do_update() {
    [[ $1 == false ]] || await --restartable || fail "the node was not restarted"
    undo_release
    draft_program
    keep_release
    touch "$stale"
    switch_program
    put_files
    if restart && await "${@:2}" && do_https; then
        mv "$before" "$work/proven"
        return
    fi
    show_log 20 || true
    # It must not migrate its data after the check.
    service stop kvs || true
    if has_migrated; then
        restart || true
        fail "the node did not recover, and cannot be rolled back, because it has migrated its data; mend the cause, and run this command again"
    fi
    undo_release
    if restart && await; then fail "the node did not recover, and was rolled back"; fi
    fail "the node was rolled back, but is still not ready"
}

do_leave() {
    if [[ ! -e $left ]]; then
        ask leave "$1"
        touch "$left"
    fi
    stop
}

# do_clear NAME: moves the data into a directory of that name, on the same file system.
do_clear() {
    stop
    touch "$cleared"
    if [[ -d $data ]]; then
        mkdir -p "$data/$1"
        find "$data/" -mindepth 1 -maxdepth 1 ! -name 'before-restore-*' ! -name lost+found \
            -exec mv -t "$data/$1" {} +
        rmdir --ignore-fail-on-non-empty "$data/$1"
    fi
    put_files
    rm -rf "$program" "$before"
}

do_restore() {
    put_program
    put_files
    "$program" restore "$work/backup" --data-dir "$data" --new-cluster --key-file /etc/kvs/gossip.key >/dev/null
    chown kvs:kvs /var/lib/kvs
    chown -R kvs:kvs "$data/"
}

do_uninstall() {
    stop
    [[ ! -d $data ]] || find "$data/" -xdev -mindepth 1 -delete
    # These go first, or a rerun would take a missing credential for a change by hand.
    rm -f /etc/kvs/{deployment.json,gossip.key}
    rm -rf "$unit" "$program" "$stale" "$before" "$left" "$cleared" /run/kvs /etc/kvs
    service daemon-reload
    rmdir "$data" /var/lib/kvs/backups /var/lib/kvs 2>/dev/null || true
    if [[ -e /var/lib/kvs ]]; then
        echo "/var/lib/kvs and the user kvs stay, because of backups or mount points"
    else
        userdel kvs 2>/dev/null || true
    fi
}

if [[ $expected != - ]]; then
    if [[ $action == restore ]]; then
        # The backup may only fit on the data's disk.
        mkdir -p /var/lib/kvs
        work=$(mktemp -d -p /var/lib/kvs restore.XXXXXX)
        trash+=("$work")
    fi
    tar -x --no-same-owner -C "$work"
    # From here on, the action runs to its end even if the operator is gone.
    trap '' HUP PIPE
    exec >"$work/log" 2>&1 9>/run/kvs-deployment.lock
    flock --wait "$patience" 9 || fail "another command is changing this host"
    found=$({ cat /etc/kvs/deployment.json{,.staged} 2>/dev/null || true; } | sha256sum)
    [[ $found == "$expected "* ]] || fail "another command has taken over this host" 75
fi
"do_$action" "$@"
