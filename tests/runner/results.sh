# shellcheck shell=bash
# The results of one run of tests/run, which sources this file.
#
# $logs/results has a line for each check and each test: its verdict, its seconds and its name.
# The verdict `kept` is a pass of an earlier run, which this one continues.
: "${logs:?}"

# A hung check must not eat the whole run. The longest is an optimised build. Seconds.
check_seconds_max=2700

say() { printf '\n== %s\n' "$*"; }

# note NAME STATUS [SECONDS]: records a check by its exit status.
note() {
    local verdict=passed
    if [ "$2" -ne 0 ]; then
        verdict=failed
        printf 'FAILED: %s\n' "$1"
    fi
    echo "$verdict ${3:-0} $1" >>"$logs/results"
}

# skip NAME REASON
skip() {
    echo "SKIPPED: $1: $2"
    echo "skipped 0 $1" >>"$logs/results"
}

# check NAME COMMAND...: runs a command as one check, unless the record has its pass.
check() {
    local name=$1 status=0 began=$SECONDS
    shift
    if grep -qxF -e "$name" <(recorded_passes checks); then
        echo "kept 0 $name" >>"$logs/results"
        return
    fi
    say "$name"
    timeout --kill-after=10 "$check_seconds_max" "$@" || status=$?
    [ "$status" -ne 0 ] || record_passes checks "$name"
    note "$name" "$status" "$((SECONDS - began))"
}

# ready NAME STEP...: a part whose preparation fails has failed, and the others still run.
ready() {
    local name=$1 step
    shift
    for step in "$@"; do
        # shellcheck disable=SC2086 # a step is a command with its words
        if ! $step; then
            note "$name: what it needs ($step)" 1
            return 1
        fi
    done
}

# Prints how many results have a verdict that matches a regular expression.
count_of() { grep -cE "^($1) " "$logs/results" || true; }

# Prints the sum, and fails if anything has failed.
summarise() {
    echo "the slowest (all are in $logs/results):"
    sort -k2,2rn "$logs/results" | sed -n '1,5s/^[a-z]* \([0-9.]*\)/  \1 s/p'
    sed -n 's/^flaky [0-9.]* /FLAKY, mend the cause: /p; s/^failed [0-9.]* /broken: /p' "$logs/results"
    if grep -qE '^(flaky|failed) .*::' "$logs/results"; then
        echo "the output of these tests, and their agents' logs, are in $logs/failures"
    fi
    [ "$(count_of kept)" -eq 0 ] || echo "$(count_of kept) more had passed for this source, and did not run again"
    echo "$(count_of 'passed|flaky') passed, $(count_of failed) failed, $(count_of skipped) skipped"
    [ "$(count_of failed)" -eq 0 ]
}
