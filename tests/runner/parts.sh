# shellcheck shell=bash disable=SC2034 # tests/run, which sources this file, reads the lists
# The sets and their parts. The function part_NAME runs a part, and notes what it has checked.
: "${root:?}"

full=(gate rest corpus)
# The quick ones come first, so that their failures show early.
release=(workflow deny unprivileged upgrade long fresh tools routers sites races fuzz install laptops
    applications databases endurance cross cross-tool bare guest)
# The gate and the rest by kind, for developers.
kinds=(fmt shellcheck clippy scripts tidy unit sim setup cluster clients browser quickstart compose-oracle
    last-release laptop-check)
without_filter=(gate rest fmt shellcheck clippy scripts quickstart laptop-check workflow deny unprivileged cross-tool bare)

units='(kind(lib) | kind(bin))'
with_nodes='(binary(cluster) | binary(clients))'
laptop_check=(cross/build --quick --check windows-x86_64 macos-aarch64)
cargo_deny_version=0.22.3
# Each fuzz target gets this long: a smoke test, not a search.
fuzz_seconds_min=4

# The set full.

part_gate() {
    local sets
    ready gate as_root build_tools || return 0
    # The tools come first, or two jobs could install them at once.
    if will_run rest && cross/build --tools >/dev/null; then
        start_builds
    fi
    job_niceness=0 start_job downloads fetch_for_gate
    if has_job musl; then job_niceness=0 start_job more-downloads after_job downloads rest_needs; fi
    say "compiling and linting"
    ready gate compile_gate || return 0
    judge_lints clippy
    ready gate "finish_job downloads" "needs gate" use_host_binary \
        "choose_programs --lib --bins --test tidy --test setup --test sim --test cluster --test clients" || return 0
    part_fmt
    part_shellcheck
    part_scripts
    # Only the rest compiles the oracle's program.
    mapfile -t sets < <(find tests/sets -type f ! -name compose-oracle)
    sets_match "${sets[@]}"
    note tests/sets $?
    # No package is installed beside the tests. The part rest repeats and reports a failed download.
    finish_job more-downloads || true
    run_tests gate "((not $with_nodes) - $(set_of slow) | $(set_of gate)) & $(ordinary_tests)"
}
fetch_for_gate() { tests/runner/needs install gate && packages shellcheck && tests/browser/install; }

# Starts the builds of the part rest, in the order in which it needs them. They share their
# dependencies, and take the time in which the gate's compiler or a test leaves a core idle.
start_builds() {
    start_job musl build_musl_binary
    start_job last-release after_job musl released_binary
    start_job laptop-check after_job last-release "${laptop_check[@]}"
}
rest_needs() { node_needs browser && tests/browser/install && pinned_compose; }

part_rest() {
    ready rest "finish_job more-downloads" rest_needs || return 0
    has_job musl || start_builds
    ready rest compile_other_tests "choose_programs --lib --bins --test sim --test browser --test tools --test cluster --test clients" "finish_job musl" "use_binary ${musl_binary:?}" || return 0
    judge_lints "clippy of the other tests"
    sets_match tests/sets/compose-oracle
    note tests/sets/compose-oracle $?
    start_job lints compile_benchmarks_and_fuzz_targets
    SIM_FIXED=numbered run_tests rest \
        "($units & $(set_of slow) | binary(sim) - $(set_of unseeded) | binary(browser) | $(set_of compose-oracle) | $with_nodes - $(set_of gate)) & $(ordinary_tests)"
    # Both the quickstart and the upgrade mostly wait for timers, so they run at once.
    job_niceness=0 start_job quickstart timeout --foreground --kill-after=10 "${check_seconds_max:?}" cross/quickstart --check
    if has_released_source; then
        ready last-release "finish_job last-release" released_binary &&
            run_tests last-release "$(set_of last-release)"
    else
        finish_job last-release || true
        skip last-release "git cannot read the commit $(released_commit) here: use a clone with its whole history"
    fi
    judge_job quickstart
    judge_job laptop-check
    ready rest "finish_job lints" && judge_lints "clippy of benchmarks and fuzz targets"
}

# Its files are not in this repository, so it is a part of its own, which a release does not demand.
part_corpus() {
    if [ -z "${SKEP_STACKS:-}" ]; then
        skip corpus "SKEP_STACKS names no stack files"
        return
    fi
    node_tests corpus clients "$(set_of corpus)"
}

# The gate and the rest by kind.

# node_tests PART PROGRAM FILTERSET [STEP...]: runs tests with real nodes, after some more steps.
node_tests() {
    ready "$1" node_needs "${@:4}" "choose_programs --test $2" "use_binary_for_program $2" && run_tests "$1" "$3"
}

part_fmt() { ready fmt "rust_component fmt rustfmt" && check fmt cargo fmt --all --check; }
part_shellcheck() { ready shellcheck "packages shellcheck" && check shellcheck tests/tidy/shellcheck; }
part_clippy() {
    ready clippy build_tools "packages g++" compile_gate compile_other_tests compile_benchmarks_and_fuzz_targets &&
        judge_lints clippy
}
part_scripts() { ready scripts "tests/runner/needs install build" && check scripts tests/browser/lint; }
part_tidy() { ready tidy needs "choose_programs --test tidy" && run_tests tidy 'all()'; }
part_setup() { ready setup needs "choose_programs --test setup" && run_tests setup 'all()'; }
part_unit() { ready unit "needs gate" "choose_programs $(unit_target_for_filter)" && run_tests unit "$(of_kind)"; }
part_sim() { ready sim needs "choose_programs --test sim" && SIM_FIXED=all run_tests sim "$(of_kind)"; }
part_cluster() { node_tests cluster cluster "$(of_kind)"; }
part_clients() { node_tests clients clients "$(of_kind)"; }
part_browser() {
    ready browser "needs gate full browser" tests/browser/install "choose_programs --test browser" \
        "use_binary_for_program browser" && run_tests browser 'all()'
}
part_quickstart() { ready quickstart as_root && check quickstart cross/quickstart --check; }
part_compose-oracle() { node_tests compose-oracle tools "$(set_of compose-oracle)" pinned_compose; }
part_last-release() { node_tests last-release cluster "$(set_of last-release)" released_binary; }
part_laptop-check() { check laptop-check "${laptop_check[@]}"; }

# The set release.

# For a part that clones HEAD, which is this source only if nothing is uncommitted.
tests_head() {
    local changes
    packages git && changes=$(git status --porcelain) || return 1
    [ -z "$changes" ] || abandon_record "it tests HEAD, and git status lists changes"
}

part_workflow() { check workflow tests/tidy/actionlint; }
part_deny() {
    ready deny build_tools "packages git" "cargo_tool deny $cargo_deny_version" || return 0
    check deny cargo deny --locked --all-features check licenses bans sources
    if timeout 120 cargo deny fetch db >"${logs:?}/advisory-db.log" 2>&1; then
        check advisories cargo deny --locked --all-features check advisories
    else
        skip advisories "cannot download the RustSec database (see $logs/advisory-db.log)"
    fi
}
part_unprivileged() {
    ready unprivileged as_root needs "packages iproute2" &&
        RUSTC_WORKSPACE_WRAPPER=$root/tests/runner/rustc check "cargo test" tests/runner/unprivileged
}
part_upgrade() {
    ready upgrade node_needs use_musl_binary skep_next_binary released_binary "choose_programs --test cluster" &&
        run_tests upgrade "$(set_of upgrade) $(except last-release)" "$(nproc)"
}
part_long() {
    ready long node_needs choose_all_programs use_musl_binary || return 0
    run_tests long "$(set_of long) - $(special_tests)" "$(($(nproc) * 3))"
    [ -n "${filter:-}" ] ||
        check "doc comments" env RUSTC_WORKSPACE_WRAPPER="$root/tests/runner/rustc" cargo test --locked --workspace --doc
}
part_fresh() {
    local first=${SIM_FRESH:-$(date +%s)}
    echo "fresh seeds start at SIM_FRESH=$first; those that fail are added to tests/sim/seeds.txt"
    ready fresh needs "choose_programs --test sim" &&
        SIM_FIXED=all SIM_FRESH=$first run_tests fresh "all() $(except unseeded)"
}
part_tools() {
    ready tools node_needs use_musl_binary conda_tools docker_trixie "choose_programs --test tools" &&
        run_tests tools 'all()' "$(nproc)"
}
part_routers() {
    ready routers "node_needs routers" use_musl_binary "choose_programs --test cluster" &&
        run_tests routers "$(set_of routers)" 3
}
part_sites() {
    ready sites "node_needs sites" use_musl_binary s3_server "choose_programs --test cluster" &&
        run_tests sites "$(set_of sites)" 2
}

part_races() {
    local rounds=${SKEP_ROUNDS:-${filter:+10}} round core racing
    # The crates in control/ have no threads and close no files, so their tests cannot race.
    racing="($units - deps(=skep-control) - deps(=skep-compose) - deps(=skep-site-control) | $with_nodes) & $(of_kind) & not $(set_of musl static)"
    ready races node_needs choose_all_programs "compile --examples" \
        "use_binary $CARGO_TARGET_DIR/debug/examples/skep-dynamic" || return 0
    for core in $(seq "$(nproc)"); do job_niceness=0 start_job "load-$core" keep_core_busy; done
    for round in $(seq "${rounds:-1}"); do
        LD_PRELOAD=$CARGO_TARGET_DIR/debug/examples/libdelayed_close.so run_tests "races, round $round" "$racing"
    done
    stop_jobs
}
# It ends with the run, also with one that was killed.
keep_core_busy() { while kill -0 $$; do timeout --foreground 5 sha256sum /dev/zero || true; done; }

part_fuzz() {
    local seconds=${SKEP_FUZZ_SECONDS:-$fuzz_seconds_min} file target
    [ "$seconds" -ge "$fuzz_seconds_min" ] || abandon_record "SKEP_FUZZ_SECONDS is below $fuzz_seconds_min"
    ready fuzz build_tools "packages g++" tests/fuzz/build || return 0
    for file in tests/fuzz/*.rs; do
        target=$(basename "$file" .rs)
        [[ $target != *"${filter:-}"* ]] || check "fuzz $target" tests/fuzz/go "$target" "$seconds"
    done
}
part_install() {
    ready install tests_head "needs gate" cargo_install "choose_programs --test clients" &&
        binary=$CARGO_TARGET_DIR/installed/bin/skep run_tests install 'test(swarm::tutorial::)'
}
part_laptops() {
    [ -n "${filter:-}" ] || check macos cross/build --quick --check macos-x86_64
    ready laptops "node_needs laptops" use_musl_binary "cross/build --quick windows-x86_64 macos-aarch64" \
        "choose_programs --test laptops" && run_tests laptops 'all()' 1
}
part_applications() {
    # Each backup packs and encrypts images of hundreds of megabytes, which needs optimised code.
    ready applications "node_needs applications" use_optimised_binary "choose_programs --test cluster" &&
        run_tests applications "$(set_of applications)" 4
}
part_databases() {
    # Twelve agents hash their volumes each second, which needs optimised code.
    ready databases "node_needs databases" s3_server use_optimised_binary "choose_programs --test cluster" || return 0
    # The long tests take all the agents, and a short one would time out while it waits for its own.
    run_tests "databases, buckets" "$(set_of databases) & test(bucket)"
    NEXTEST_SUCCESS_OUTPUT=immediate run_tests databases "$(set_of databases) - test(bucket)"
}
part_endurance() {
    # A hundred agents need optimised code, and the machine to themselves. The soaks follow in series.
    ready endurance node_needs use_optimised_binary "choose_programs --test cluster" &&
        run_tests endurance "$(set_of endurance)" 1
}
part_cross() {
    ready cross "node_needs cross" use_musl_binary "cross/build --quick armv7" build_boards_binary \
        tests/cross/arm-kernel "tests/cross/arm-kernel armhf" "choose_programs --test cross" &&
        run_tests cross 'all()' 1
}
part_cross-tool() { ready cross-tool as_root && check_seconds_max=5400 check cross-tool tests/cross/with-cross; }
part_bare() {
    ready bare as_root tests_head || return 0
    # Each command gets a system of its own, so that neither installs anything for the other.
    check "bare no-rust" env SUITE=trixie tests/setup/bare no-rust
    check_seconds_max=5400 check "bare no-rust tests/run" tests/setup/bare no-rust tests/run
    if command -v rustup >/dev/null; then
        check "bare rustup" tests/setup/bare rustup
    else
        skip "bare rustup" "this machine has no rustup to copy"
    fi
}
part_guest() {
    ready guest "node_needs guest" use_musl_binary tests/guest/image "choose_programs --test guest" || return 0
    # Only the Pi 5 needs this build.
    [ -z "$(list_tests "$(filtered 'test(pi5::)')")" ] || ready guest build_boards_binary || return 0
    run_tests guest 'all()' 1
}
