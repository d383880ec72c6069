# shellcheck shell=bash
# What has passed for which source. tests/run sources this file, and cross/release asks that script.
#
# The record has a directory for each digest of the source, and in it one for each part:
#   verdict     passed, failed, incomplete (a check was skipped) or unfinished
#   checks      until the part has passed, the names of its checks that have
#   NAME.tests  the same for the tests of `run_tests NAME`, each with its program
#
# Invariant: a pass is written only while the source is as it was when the run began.

# The directory for this source, or nothing if this run does not count.
source_record=
# The directory of the part that is running, or nothing if it is not recorded.
part_record=

# Runs find's actions for each file and link of the source.
find_source() {
    local generated=(-path ./.git -o -path ./target) dir
    for dir in "$CARGO_TARGET_DIR" "${SKEP_RECORD:-}"; do
        generated+=(-o -path "./$(realpath -m --relative-to=. "${dir:-target}")")
    done
    find . \( "${generated[@]}" \) -prune -o ! -type d \( "$@" \)
}

# Prints a digest of what git would store: names, contents, the executable bit and links' targets.
source_digest() {
    {
        find_source -type f -exec sha256sum --zero {} +
        find_source -type f -perm -u+x -printf 'executable %p\0'
        find_source -type l -printf 'link %p %l\0'
    } | LC_ALL=C sort --zero-terminated | sha256sum | cut -c1-32
}

# Prints what changes with any edit, even one that is undone before the digest could show it.
source_stamp() { find_source -printf '%p %T@ %s %m\n' | LC_ALL=C sort | sha256sum; }

identify_source() {
    first_stamp=$(source_stamp)
    source_record=${SKEP_RECORD:-$CARGO_TARGET_DIR/record}/$(source_digest)
}

is_source_unchanged() { [ "$(source_stamp)" = "$first_stamp" ]; }

# A variable may put another binary under test, or leave cases out. Any unknown one counts as such.
ignore_record_if_overridden() {
    local variable
    for variable in $(compgen -e); do
        case $variable in
        SKEP_AGENTS_MAX | SKEP_BUILD_MEMORY | SKEP_CI_LOCKED | SKEP_CONFIG | SKEP_FUZZ_SECONDS) ;;
        SKEP_RECORD | SKEP_RUSTUP | SKEP_RUSTUP_HOME | SKEP_SCREENSHOTS | SKEP_STACKS) ;;
        SKEP_* | SIM_* | NEXTEST_* | CARGO_PROFILE_* | CARGO_TARGET_*_RUNNER | *RUSTFLAGS)
            echo "tests/run: $variable is set, so this run neither reads nor writes the record"
            source_record=
            ;;
        esac
    done
}

recorded_verdict() {
    if [[ -n $source_record && -s $source_record/$1/verdict ]]; then
        cat "$source_record/$1/verdict"
    else
        echo none
    fi
}

# begin_record PART run|continue: a part that runs anew loses its earlier passes, so the last run counts.
begin_record() {
    [ -n "$source_record" ] || return 0
    if ! is_source_unchanged; then
        echo "tests/run: the source has changed during this run, so $1 is not recorded"
        return
    fi
    part_record=$source_record/$1
    [ "$2" = continue ] || rm -rf "$part_record"
    mkdir -p "$part_record"
    echo unfinished >"$part_record/verdict"
}

# abandon_record REASON: for a part that finds that it does not test all of this source.
abandon_record() {
    [ -n "$part_record" ] || return 0
    echo "tests/run: this part is not recorded, because $1"
    part_record=
}

# end_record VERDICT
end_record() {
    [ -n "$part_record" ] || return 0
    if is_source_unchanged; then
        echo "$1" >"$part_record/verdict"
        [ "$1" != passed ] || rm -f "$part_record"/{checks,*.tests}
    else
        abandon_record "the source has changed during this run"
    fi
    part_record=
}

# Prints the lines of one of the running part's lists.
recorded_passes() {
    [[ -z $part_record || ! -e $part_record/$1 ]] || sort -u "$part_record/$1"
}

# record_passes LIST LINE...
record_passes() {
    if [ -n "$part_record" ] && is_source_unchanged; then
        printf '%s\n' "${@:2}" >>"$part_record/$1"
    fi
}

# Records each line of its input in a list as it comes, so that a kill loses only the last second.
record_passing_tests() (
    local line lines
    # The writer must be able to clean up after Ctrl-C.
    trap '' INT TERM
    while read -r line; do
        lines=("$line")
        while read -t 0 -r && read -r line; do lines+=("$line"); done
        [ -n "$part_record" ] || continue
        record_passes "$1" "${lines[@]}"
        # A look at the source takes longer than most unit tests.
        sleep 1
    done
)
