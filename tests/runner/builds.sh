# shellcheck shell=bash
# Compiles the tests and the binaries under test. tests/run sources this file.
: "${root:?}" "${logs:?}" "${rust_min:?}"

# The binary that the running part tests.
binary=
host_binary=$CARGO_TARGET_DIR/debug/skep
musl_binary=$CARGO_TARGET_DIR/dist/quick/skep-$(uname -m)

# Every build for this machine has the same profile, features and wrapper, so
# cargo compiles each crate once. --workspace makes the features the same.
linting_cargo() { RUSTC_WORKSPACE_WRAPPER=$root/tests/runner/rustc cargo "$@"; }

# Compiles and lints some targets. Cargo repeats the warnings of what it need not compile.
compile() { linting_cargo build --locked --workspace --profile test "$@" 2>&1 | tee -a "$logs/compile.log"; }
# --tests leaves out the programs that need root, and overrides any --test beside it.
compile_gate() { compile --bin skep --tests && compile --test cluster --test clients; }
compile_other_tests() { compile --test '*' --examples; }
compile_benchmarks_and_fuzz_targets() { compile --features skep-tests/fuzz --bin 'fuzz-*' --bench budgets; }

# Counts the lints since the last call as a check.
judge_lints() {
    if ! grep -aqE 'generated [0-9]+ warning' "$logs/compile.log"; then
        note "$1" 0
    elif [[ $(cargo --version) == "cargo $rust_min".* ]]; then
        note "$1" 1
    else
        skip "$1" "the warnings above do not count, because the lints are those of Rust $rust_min"
    fi
    : >"$logs/compile.log"
}

# Chooses the binary under test, unless a developer has named another.
use_binary() {
    binary=${SKEP_BIN:-$1}
    [ -x "$binary" ] || { echo "SKEP_BIN=$binary is no program"; return 1; }
    binary=$(realpath -s "$binary")
}

# This one has a board's libc and allocator. What boards get boots in the part cross.
build_musl_binary() { [ -n "${SKEP_BIN:-}" ] || cross/build --quick "$(uname -m)"; }
use_musl_binary() { build_musl_binary && use_binary "$musl_binary"; }

use_host_binary() { use_binary "$host_binary"; }

use_optimised_binary() {
    [ -n "${SKEP_BIN:-}" ] || cross/build "$(uname -m)" || return 1
    use_binary "$CARGO_TARGET_DIR/dist/skep-$(uname -m)"
}

# What a board gets. Any other kind of LTO would replace this build, and cross/release would repeat it.
build_boards_binary() { SKEP_LTO=fat cross/build aarch64; }

# With a filter, a developer waits for one test, and is spared the second build if it can do without.
use_binary_for_program() {
    if [[ -n ${filter:-} && -z ${SKEP_BIN:-} && -z $(list_tests "$(filtered "$(set_of musl)")") ]]; then
        compile --bin skep --test "$1" && use_host_binary
    else
        use_musl_binary
    fi
}

# Another version, for a fleet that rolls from one to the other. Cargo puts it
# where the binary under test may be: that comes back.
skep_next_binary() {
    [ -z "${SKEP_NEXT_BIN:-}" ] || return 0
    local status=0
    [ ! -e "$host_binary" ] || mv "$host_binary" "$logs/skep-kept"
    rm -f "$logs/skep-next"
    # A test program among the targets gives the dependencies the tests' features.
    compile --features skep/next --bin skep --test setup && mv "$host_binary" "$logs/skep-next" || status=$?
    [ ! -e "$logs/skep-kept" ] || mv "$logs/skep-kept" "$host_binary"
    [ "$status" -ne 0 ] || judge_lints "clippy of the next version"
    export SKEP_NEXT_BIN=$logs/skep-next
    return "$status"
}

# The released commit, which the first column of the list's last line has.
released_commit() { awk '!/^#/ && NF { commit = $1 } END { print commit }' tests/compat/released/commits.txt; }

# A shallow clone, or an archive of the source, has no released commit to build.
has_released_source() {
    [[ -n ${SKEP_RELEASED_BIN:-} || -e $CARGO_TARGET_DIR/released/$(released_commit)/.unpacked ]] ||
        git cat-file -e "$(released_commit)"
}

# Names the released binary in SKEP_RELEASED_BIN, and builds it unless that was done before.
released_binary() {
    [ -z "${SKEP_RELEASED_BIN:-}" ] || return 0
    local commit source built
    commit=$(released_commit)
    source=$CARGO_TARGET_DIR/released/$commit
    built=$source/target/dist/quick/skep-$(uname -m)
    if [[ ! -x $built && ! -e $source/.unpacked ]]; then
        packages git || return 1
        git cat-file -e "$commit" || { echo "this clone lacks the released commit $commit: run git fetch --unshallow"; return 1; }
        mkdir -p "$source" && git archive "$commit" | tar -x -C "$source" && touch "$source/.unpacked" || return 1
    fi
    [ -x "$built" ] || cross/build --quick --source "$source" "$(uname -m)" || return 1
    export SKEP_RELEASED_BIN=$built
}

# Installs HEAD as a user would, from a directory outside the checkout. The part
# cross tests optimised code, so this one saves the time.
cargo_install() {
    say "cargo install"
    local installed=$CARGO_TARGET_DIR/installed
    (cd / && CARGO_TARGET_DIR=$installed/target cargo install --locked --force --debug --root "$installed" --git "file://$root" skep)
}
