#!/bin/busybox sh
# shellcheck shell=dash disable=SC3045
# writer.sh postgres|sqlite: checks the database, then commits numbered rows until
# it is stopped. ledger.rs describes what it appends to /ledger/NAME.
set -eu
database=$1
read -r run </proc/sys/kernel/random/uuid
exec >>"/ledger/$database.log" 2>&1
echo "== run $run on $NODE"

note() {
    read -r now _ </proc/uptime
    echo "$run $now $*" >>"/ledger/$database"
}

schema="CREATE TABLE IF NOT EXISTS numbered (n int PRIMARY KEY, run text, updates int, filler text);
    CREATE INDEX IF NOT EXISTS by_updates ON numbered (updates, n);"

# Only the first start may create a database: later, a missing one is a failure.
is_first() { ! grep -q ' found' "/ledger/$database"; }

case $database in
postgres)
    export PGDATA=/data/postgres PGHOST=/tmp PGUSER=postgres PGDATABASE=postgres
    sql() { psql -qAtX -v ON_ERROR_STOP=1; }
    create() {
        rm -rf "$PGDATA" /wal/postgres
        initdb -U postgres -A trust --locale=C --data-checksums --wal-segsize=1 -X /wal/postgres --no-sync
        printf '%s\n' "listen_addresses=''" "unix_socket_directories='/tmp'" shared_buffers=2MB jit=off \
            min_wal_size=2MB max_wal_size=8MB log_checkpoints=off recovery_init_sync_method=syncfs >>"$PGDATA/postgresql.conf"
        start
        # The templates would triple the cost of each new copy.
        echo "$schema CREATE EXTENSION amcheck; UPDATE pg_database SET datistemplate = false;
            DROP DATABASE template0; DROP DATABASE template1;" | sql
        stop
        sync -f /data
    }
    # In a new container, another process may have the old server's PID.
    start() { rm -f "$PGDATA/postmaster.pid" && pg_ctl -s -t 300 start; }
    stop() { pg_ctl -s stop; }
    check() { pg_amcheck --heapallindexed --parent-check; }
    upkeep="VACUUM numbered; CHECKPOINT;"
    ;;
sqlite)
    sql() { sqlite3 -bail -cmd 'PRAGMA synchronous = EXTRA' /data/sqlite.db; }
    create() { echo "PRAGMA journal_mode = $JOURNAL; $schema" | sql; }
    start() { :; }
    stop() { :; }
    check() { result=$(echo 'PRAGMA integrity_check;' | sql) && echo "$result" && [ "$result" = ok ]; }
    upkeep="ANALYZE;"
    ;;
esac

trap 'stop; exit' TERM
note started "$NODE"
if is_first; then create; fi
start || note failed to start
check || note failed its own check
# Each transaction also updates an earlier row, so a stale page changes the sum.
broken=$(echo "SELECT count(*) - coalesce(sum(updates), 0), count(nullif(filler, run || n || run)) FROM numbered;" | sql) || true
[ "$broken" = '0|0' ] || note failed with missing updates or wrong rows: "$broken"
spans=$(echo "SELECT run, min(n), max(n), count(*) FROM numbered GROUP BY run ORDER BY 2;" | sql)
n=$(echo "SELECT count(*) FROM numbered;" | sql)
# shellcheck disable=SC2086 # one word for each span
note found $spans
[ -z "${CHECKS_ONLY:-}" ] || { stop; exit; }

mkfifo "/tmp/$run.in" "/tmp/$run.out"
sql <"/tmp/$run.in" >"/tmp/$run.out" &
exec 3>"/tmp/$run.in" 4<"/tmp/$run.out"
while :; do
    n=$((n + 1))
    [ $((n % 50)) -ne 0 ] || echo "$upkeep" >&3
    echo "BEGIN; INSERT INTO numbered VALUES ($n, '$run', 0, '$run$n$run');
        UPDATE numbered SET updates = updates + 1 WHERE n = $((1000000007 % n + 1)); COMMIT; SELECT $n;" >&3
    read -r committed <&4
    note committed "$committed"
    # A sleep that starts no process.
    read -r -t 0.05 _ <&4 || true
done
