#!/usr/bin/env bash
# every_record.sh FUNCTION: one step of every_record.rs, which controls the boards' power.
#
# It runs on the laptop, in the fixture's directory `files` and in a mount namespace of its own.
# MANAGER and WORKER are the agents' sockets. SCRATCH is for what the fixture does not keep.
set -euo pipefail
shopt -s inherit_errexit

export SKEP_CONFIG=$PWD/config DOCKER_CONFIG=$SCRATCH/docker DOCKER_HOST=unix://$SCRATCH/none.sock
busybox=/bin/busybox
phrase=(--passphrase-file "$PWD/passphrase")
# The project in /srv is deployed on the manager itself, so both must see it at that path.
mount --bind srv /srv

manager() { "$SKEP" -H "unix://$MANAGER" "$@"; }
worker() { "$SKEP" -H "unix://$WORKER" "$@"; }
laptop() { "$SKEP" -H skep://admin "$@"; }
api() { curl -fsS --unix-socket "$MANAGER" "http://localhost$1" "${@:2}"; }

# compose PROJECT ARGUMENT...
compose() { (cd "$1" && if [[ $1 == /srv/* ]]; then manager compose "${@:2}"; else laptop compose "${@:2}"; fi); }

# await TEXT COMMAND...: repeats the command until it succeeds, and its output has the text.
await() {
    local output deadline=$((SECONDS + 150))
    until output=$("${@:2}" 2>&1) && [[ $output == *"$1"* ]]; do
        ((SECONDS < deadline)) || { echo "timed out: \`${*:2}\` does not show '$1': $output" >&2; return 1; }
        sleep 0.5
    done
}

# inside NODE SERVICE SCRIPT: runs the script in the service's container.
inside() {
    local id
    id=$("$1" ps -q --filter "label=com.docker.swarm.service.name=$2")
    "$1" exec "$id" $busybox sh -ec "$3"
}
show() { inside manager "$1" "$busybox cat ${*:2}"; }
write() { await '' inside manager "$1" "echo $3 >$2; $busybox sync"; }

# project DIRECTORY TOP KEYS MOUNTS: writes a project with the service `app`.
# Its container ignores SIGTERM while /dev/shm/busy exists, which holds up whatever needs it stopped.
project() {
    mkdir -p "$1"
    cat >"$1/compose.yaml" <<END
$2
services:
  app: {
    command: [$busybox, sh, -c, 'trap "[ -e /dev/shm/busy ] || exit" TERM; while :; do $busybox sleep 0.5; done'],
    stop_grace_period: 1h,
    restart: unless-stopped,
    volumes: ['$busybox:$busybox:ro', $4],
    deploy: {update_config: {monitor: 1s}},
    $3
  }
END
}

# A restore point ages by the machine's uptime. This is the longest time allowed.
replicate='x-skep-replicate: {interval: 1h, keep: 365d, max-pause: 10s}'

books_project() {
    project books "$replicate"$'\nvolumes: {data: {}}' "image: 'app:1', environment: {EDITION: $1}" data:/data
}
notes_project() { project /srv/notes "$1" "image: 'app:1'" ./data:/data; }

start_registry() {
    echo "{version: 0.1, http: {addr: ':5000'}, storage: {filesystem: {rootdirectory: $SCRATCH/registry}}}" >"$SCRATCH/registry.yml"
    docker-registry serve "$SCRATCH/registry.yml" >"$SCRATCH/registry.log" 2>&1 &
    background+=($!)
    await '{}' curl -fsS --noproxy '*' "http://$REGISTRY/v2/"
}

# Gives the registry's tag `news` an image whose only file is /version.
publish() (
    cd "$SCRATCH"
    echo "$1" >version
    tar -cf layer.tar version
    umoci init --layout "layout$1"
    umoci new --image "layout$1:news"
    umoci raw add-layer --image "layout$1:news" layer.tar
    skopeo copy -q --dest-tls-verify=false "oci:layout$1:news" "docker://$REGISTRY/news"
)

found_swarm() {
    echo 'open sesame' >passphrase
    # The certificates must outlive the fixture.
    manager swarm init --cert-expiry 170000h --snapshot-interval 100 --worker-access read
    manager access create admin --role admin -o "$SCRATCH/admin.access"
    "$SKEP" access import "$SCRATCH/admin.access"
    manager swarm ca --rotate --quiet
    worker swarm join --token "$(manager swarm join-token -q --uses 7 worker)" "$MANAGER_ADDRESS"
    manager node promote worker
    await Reachable manager node ls
    manager node demote worker
    await false worker info -f '{{.Swarm.ControlAvailable}}'
    manager swarm update --alert-webhook http://10.77.0.1:9000/hook --bundle-passphrase-file passphrase
    # This is the leader's permission for a reboot, without the reboot.
    api /skep/v1/reboots -d "[\"$(manager info -f '{{.Swarm.NodeID}}')\", \"Force\"]"

    echo 1 >"$SCRATCH/version"
    tar -C "$SCRATCH" -c version | manager import - app:1
    manager volume create -d replicated -o interval=1h ledger
    await '' manager volume move ledger worker
    await manager manager volume sync ledger
}

promote_replica() {
    await Down manager node ls
    manager volume promote --force ledger manager
}

deploy_and_back_up() {
    await ready manager node inspect -f '{{.Status.State}}' worker
    roll_out_releases
    deploy_services
    # The projects and their data go to the manager, and only replicas to the worker.
    manager node update --availability pause worker
    deploy_projects
    manager node update --availability active worker
    manager backup schedule "${phrase[@]}" manager:/mnt/skep
    manager backup create "${phrase[@]}" -o swarm.backup
    # Only the live swarm has this, so a restore shows.
    write shop_app /data/sales honey-and-wax
    await worker manager volume sync books_data
}

# No board takes either release, but the leader records both.
roll_out_releases() (
    cd "$SCRATCH"
    mkdir -p os skep/bin
    echo dtparam=spi=on >os/config.txt
    manager bundle create --os os --no-fallback -o os.1.skep
    # It fails, because every board skips it.
    manager os apply os.1.skep || true
    # The head of an ELF file for 32-bit ARM.
    { printf '\177ELF\1\1'; head -c 12 /dev/zero; printf '(\0'; head -c 20 /dev/zero | tr '\0' '\4'; } >skep/bin/skep
    tar -czf foreign.tar.gz skep
    manager swarm upgrade --detach foreign.tar.gz
    await '"complete"' api /skep/v1/upgrade
)

deploy_services() {
    cat >"$SCRATCH/stack.yml" <<END
services:
  app:
    image: app:1
    command: [$busybox, sleep, 1d]
    stop_signal: KILL
    volumes: ['$busybox:$busybox:ro']
    deploy: {placement: {constraints: [node.role==worker]}, update_config: {monitor: 1s}}
END
    manager bundle create --from socket "$SCRATCH/stack.yml" -o "$SCRATCH/till.2.skep"
    manager bundle deploy "$SCRATCH/till.2.skep"
    manager service create -q --name fragile --no-resolve-image --stop-signal KILL \
        --mount "type=bind,src=$busybox,dst=$busybox,ro" --update-failure-action rollback \
        --rollback-monitor 1s app:1 $busybox sleep 1d
    manager service update -d --args "$busybox false" fragile
    await rollback_completed manager service inspect -f '{{.UpdateStatus.State}}' fragile
}

deploy_projects() {
    project shop $'volumes: {data: {}}\nsecrets: {password: {file: password}}' \
        "image: 'app:1', secrets: [password]" "data:/data, /srv/photos:/photos"
    echo hunter2 >shop/password
    compose shop up -d --wait
    write shop_app /data/sales honey
    write shop_app /photos/hive bees

    for edition in 1 2; do
        books_project $edition
        compose books up -d --wait
        write books_app /data/page "edition-$edition"
    done

    notes_project ''
    compose /srv/notes up -d --wait
    write notes_app /data/note buy-jars

    # Any image but the first is healthy only once /data/migrated exists.
    local check="$busybox grep -q 1 /version || [ -e /data/migrated ]"
    project news "$replicate"$'\nx-skep-update: apply\nvolumes: {data: {}}' \
        "image: '$REGISTRY/news', pull_policy: every_5s,
        healthcheck: {test: [CMD, $busybox, sh, -c, '$check'], interval: 1s, start_period: 1h, start_interval: 1s}" data:/data
    start_registry
    publish 1
    compose news up -d --wait
    write news_app /data/headline swarming
}

begin_work() {
    check_data honey-and-wax edition-2
    # Otherwise a later day would begin with the missed night.
    manager backup schedule --off
    start_registry
    publish 2
    await 'deploying, current' compose news history
    await 2 show news_app /version

    for service in shop_app books_app notes_app; do
        write $service /dev/shm/busy yes
    done
    notes_project "$replicate"
    await_client 'waits for manager to prepare it' /srv/notes compose up -d
    await_client 'stopping the containers' books compose rollback --with-data --force
    await_client '' . backup restore --force "${phrase[@]}" swarm.backup shop
    await Stopping api /skep/v1/data/restore
    sleep 5
}

# await_client TEXT DIRECTORY ARGUMENT...: starts a command that cannot end, and waits for its text.
await_client() {
    local log=$SCRATCH/client${#background[@]}.log
    (cd "$2" && exec "$SKEP" -H "unix://$MANAGER" "${@:3}") >"$log" 2>&1 &
    background+=($!)
    await "$1" cat "$log"
}

# Prints what a restart must not change.
describe() {
    await Leader manager node ls
    {
        api /swarm | jq '{swarm: {ID, Spec, JoinTokens, TLSInfo}}'
        api /nodes | jq '{nodes: map({(.ID): .Spec}) | add}'
        api /services | jq '{services: map({(.ID): .Spec}) | add}'
        api /secrets | jq '{secrets: map({(.ID): .Spec}) | add}'
        api /skep/v1/swarm/join-tokens/worker | jq '{"uses of the token": .Uses}'
        api /skep/v1/upgrade | jq '{upgrade: {State, Archives}}'
        manager access ls -q | jq -Rn '{keys: [inputs]}'
        manager stack history -q books | jq -Rn '{"revisions of books": [inputs]}'
    } | jq -s add
}

# check_data SALES PAGE
check_data() {
    await "$1"$'\nbees\nhunter2' show shop_app /data/sales /photos/hive /run/secrets/password
    await "$2" show books_app /data/page
    await buy-jars show notes_app /data/note
    await swarming show news_app /data/headline
}

check_idle_swarm() {
    check_data honey-and-wax edition-2
    await 1 inside worker till_app "$busybox cat /version"
    # The laptop's key is from before the rotation of the CA.
    await Ready laptop node ls
    await manager:primary manager volume ps --format '{{.Node}}:{{.Role}}' ledger

    local before
    before=$(manager ps -q --filter name=shop)
    compose shop up -d --wait
    [ "$(manager ps -q --filter name=shop)" = "$before" ]

    await '' manager backup schedule --now
    manager backup verify "${phrase[@]}" 'mnt/skep#1.1'
    await worker manager volume sync books_data
    compose books rollback --with-data --force
    await edition-1 show books_app /data/page
}

check_busy_swarm() {
    check_data honey edition-1
    await manager manager volume ps notes_skep-project.data

    await 2 show news_app /version
    await 'deploying, current' compose news history
    write news_app /data/migrated yes
    await 'deployed, current (update of' compose news history
}

check_backup() {
    # The swarm's bound directories were lost with its manager.
    rm -r srv/*
    manager swarm init --restore swarm.backup "${phrase[@]}"
    check_data honey edition-2
    await Ready laptop node ls
}

check_destination() {
    rm -r srv/*
    manager swarm init
    manager backup verify "${phrase[@]}" mnt/skep
    for name in shop books notes news; do
        manager backup restore "${phrase[@]}" mnt/skep $name
    done
    check_data honey edition-2
}

background=()
trap '[ ${#background[@]} -eq 0 ] || kill "${background[@]}" || true' EXIT
trap 'echo "line $LINENO has failed: $BASH_COMMAND" >&2' ERR
set -E
"$1"
