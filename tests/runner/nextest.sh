# shellcheck shell=bash
# Chooses tests, and runs them with cargo-nextest. tests/run sources this file.
: "${logs:?}"

# Prints the union of some files of tests/sets, as a filterset of nextest.
set_of() { echo "($(cd tests/sets && grep -hvE '^(#|$)' "$@" | paste -sd'|'))"; }

# Prints the tests that need something that only their own part provides.
special_tests() { set_of upgrade last-release routers sites endurance databases applications fresh corpus; }

# Prints the tests that the gate and the rest share.
ordinary_tests() { echo "not ($(special_tests) | $(set_of long))"; }

# Prints the tests that a part of one kind runs. A filter finds those of `long` too.
of_kind() { if [ -n "${filter:-}" ]; then echo "not $(special_tests)"; else ordinary_tests; fi; }

# Prints a term that takes away a set which `full` runs, unless a filter asks for its tests.
except() { [ -n "${filter:-}" ] || echo "- $(set_of "$1")"; }

# Compiles the test programs that cargo's options name, for the next `run_tests`.
choose_programs() {
    [[ $1 == --package=* || $1 == --workspace ]] || set -- --workspace "$@"
    cargo metadata --locked --format-version 1 --filter-platform host-tuple >"$logs/metadata.json" &&
        linting_cargo nextest list --locked --list-type binaries-only --message-format json "$@" >"$logs/programs.json"
}
choose_all_programs() { choose_programs --lib --bins --test '*'; }
chosen=(--cargo-metadata "$logs/metadata.json" --binaries-metadata "$logs/programs.json")

list_tests() { cargo nextest list "${chosen[@]}" --run-ignored all --message-format oneline -E "$1"; }

# Prints a filterset, narrowed by the part's filter. No test's name has other characters than these.
filtered() { echo "($1)${filter:+ & test(~${filter//[^[:alnum:]_:]/-})}"; }

# run_tests NAME FILTERSET [THREADS]: runs those of the chosen programs' tests, unless the record has
# their passes. By default four run on each core, because they mostly wait for timers.
run_tests() {
    local name=$1 threads=${3:-$(($(nproc) * 4))} before status=0
    before=$(count_of 'passed|kept|flaky|failed')
    say "$name"
    recorded_passes "$name.tests" >"$logs/passed-before"
    sed 's/^/kept 0 /' "$logs/passed-before" >>"$logs/results"
    SKEP_BIN=${binary:-} tests/runner/isolate "${groups:?}" tests/runner/verdict "$logs" "$(filtered "$2")" \
        "${chosen[@]}" --test-threads "$threads" ${SIM_SEEDS:+--profile unlimited} |
        record_passing_tests "$name.tests" || status=$?
    if [ "$status" -ne 0 ]; then
        note "$name: the tests could not be run" 1
    elif [ -z "${filter:-}" ] && [ "$(count_of 'passed|kept|flaky|failed')" -eq "$before" ]; then
        note "$name ran no test at all" 1
    fi
}

# sets_match SET...: fails if a line of these files matches no test, so that a renamed test stays in its part.
sets_match() {
    local tests fragment status=0
    tests=$(list_tests 'all()') || return 1
    while read -r fragment; do
        [[ $tests == *"$fragment"* ]] || { echo "tests/sets: no test matches $fragment"; status=1; }
    done < <(sed -n 's/^test(\(.*\))$/\1/p' "$@")
    return "$status"
}

# Prints cargo's options for the unit tests that the part's filter can match: those of
# each crate that declares a function or a module with the filter's last word in its name.
unit_target_for_filter() {
    local word=${filter%::} dir
    local dirs=()
    word=${word##*::}
    [[ $word =~ ^[[:alnum:]_]+$ ]] &&
        mapfile -t dirs < <(grep -rlE --include='*.rs' "\b(fn|mod) \w*$word" agent control images | sed 's|/src/.*||' | sort -u)
    # A macro may have declared the test.
    [ ${#dirs[@]} -gt 0 ] || { echo --workspace --lib --bins; return; }
    # With these two, the dependencies have the features of --workspace, and are not compiled again.
    echo --package=skep --package=skep-tests --lib
    for dir in "${dirs[@]}"; do
        [ "$dir" != agent ] || echo --bins
        sed -n '0,/^name = /s/^name = "\(.*\)"/--package=\1/p' "$dir/Cargo.toml"
    done
}
