# shellcheck shell=bash
# Installs what the parts of tests/run need. That script sources this file.
: "${tools:?}"

# Pinned, so that a new Compose cannot fail an unchanged commit. The part tools takes the newest.
compose_version=5.5.1

# The groups of tests/needs.txt that the running part has installed.
groups=

as_root() {
    [ "$(id -u)" -eq 0 ] || { echo "this part makes namespaces and cgroups: run it as root"; return 1; }
}

packages() { cross/packages "$@"; }

rust_component() {
    cargo "$1" --version >/dev/null 2>&1 && return
    command -v rustup >/dev/null || { echo "cargo $1 is missing, and there is no rustup to add it"; return 1; }
    rustup component add "$2"
}

# A cargo subcommand from its source; without optimisation it is there in a quarter
# of the time, and a check takes seconds either way.
cargo_tool() {
    cargo "$1" --version >/dev/null 2>&1 && return
    say "installing cargo-$1"
    CARGO_TARGET_DIR=$CARGO_TARGET_DIR/cargo-$1 cargo install --quiet --locked --debug --root "$tools" \
        --config profile.dev.debug=false "cargo-$1@$2" || return 1
    rm -rf "$CARGO_TARGET_DIR/cargo-$1"
}

# Installs what every build of the tests needs.
build_tools() { tests/runner/needs install build && rust_component clippy clippy; }

# Installs groups of tests/needs.txt, and lets the part's tests use them.
needs() {
    # shellcheck disable=SC2034 # run_tests reads it
    groups="build $*"
    { [ $# -eq 0 ] || as_root; } && build_tools && tests/runner/needs install build "$@"
}

# Tests download nothing, so this fetches what cross/package and the client libraries would.
fetch_for_nodes() { cross/build --tools >/dev/null && cargo fetch --locked --quiet && tests/clients/install-libraries && cfssl_trixie; }
node_needs() { needs gate full "$@" && fetch_for_nodes; }

# Debian 12 has no Traefik or Nomad, and only old versions of the two clients.
conda_tools() {
    export SKEP_TOOLS=$tools/conda/bin
    cross/conda "$tools/conda" 'traefik>=3' 'docker-compose>=5' 'docker-cli>=29' 'nomad>=1.9' 'ntfy>=2.17'
}

pinned_compose() {
    export SKEP_TOOLS=$tools/compose/bin
    cross/conda "$tools/compose" "docker-compose==$compose_version"
}

# Debian 12's Docker has neither buildx nor containerd's image store.
docker_trixie() { tests/runner/docker-trixie "$CARGO_TARGET_DIR"; }

# Debian 12's CFSSL does not support Ed25519.
cfssl_trixie() {
    [ ! -e "$tools/cfssl/.complete" ] || return 0
    mkdir -p "$tools/cfssl" &&
        SUITE=trixie cross/debian "$(dpkg --print-architecture)" golang-cfssl | tar -C "$tools/cfssl" -x ./usr/bin/cfssl &&
        touch "$tools/cfssl/.complete"
}

# Debian has no S3 server.
s3_server() {
    export SKEP_S3_SERVER=$tools/seaweedfs/bin/weed
    cross/conda "$tools/seaweedfs" 'seaweedfs>=4'
}
