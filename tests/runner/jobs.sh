# shellcheck shell=bash
# Background jobs of tests/run, which sources this file. They download while the compiler
# works, and compile while the tests wait for timers.
#
# Invariant: no job outlives the run.
: "${logs:?}"

declare -A job_pids=()

# start_job NAME COMMAND...: starts a command or a function, by default at the lowest CPU priority.
start_job() {
    local name=$1
    shift
    echo "starting the job $name, which writes to $logs/$name.log"
    # With job control, the job gets a process group, by which all its children can be stopped.
    set -m
    (renice -n "${job_niceness:-19}" -p "$BASHPID" >/dev/null; "$@") >"$logs/$name.log" 2>&1 &
    job_pids[$name]=$!
    set +m
}

# after_job NAME COMMAND...: the command of a job that must not begin before another has ended.
after_job() {
    [ -z "${job_pids[$1]:-}" ] || tail --pid="${job_pids[$1]}" --follow /dev/null
    "${@:2}"
}

has_job() { [ -n "${job_pids[$1]:-}" ]; }

# Waits for a job if it was started, prints its output, and returns its status.
finish_job() {
    local name=$1 status=0
    [ -n "${job_pids[$name]:-}" ] || return 0
    echo "waiting for the job $name"
    wait "${job_pids[$name]}" || status=$?
    unset "job_pids[$name]"
    cat "$logs/$name.log"
    return "$status"
}

# Counts a job as a check.
judge_job() {
    local status=0 began=$SECONDS
    say "$1"
    finish_job "$1" || status=$?
    note "$1" "$status" "$((SECONDS - began))"
}

stop_jobs() {
    local pid
    [ ${#job_pids[@]} -gt 0 ] || return 0
    # A killed dpkg would leave packages half installed. cross/packages holds this lock.
    flock --nonblock /etc/apt true || echo "waiting for the installation of packages to end"
    for pid in "${job_pids[@]}"; do
        { flock 9 && kill -- "-$pid" && wait "$pid"; } 9</etc/apt 2>/dev/null || true
    done
    job_pids=()
}
trap stop_jobs EXIT
