# Development tasks. `just` lists every recipe; CI runs only recipes.

set shell := ["bash", "-euo", "pipefail", "-c"]
set positional-arguments

# The programs that tests/setup provides.
export PATH := env("LICTOR_TOOLS", env("HOME") / ".cache/lictor/tools") / "bin:" + env("PATH")

# Target directories of the WebAssembly workspaces.
export plugins := env("CARGO_TARGET_DIR", "target") / "plugins"
export guests := env("CARGO_TARGET_DIR", "target") / "guests"

# Most tests wait for timers. .config/nextest.toml limits those that compute.
export NEXTEST_TEST_THREADS := env("NEXTEST_TEST_THREADS", `echo $((3 * $(nproc)))`)

# The packages that a plain `cargo test` covers. Their tests that need root or other programs are marked as ignored.
agent := "package(agent-*) or package(lictor)"

# List every recipe.
[group("everyday")]
default:
    @just --list --unsorted

# Build and start an in-memory development server on Consul's default ports.
[group("everyday")]
dev *ARGS:
    cargo run --profile trial -- agent -dev "$@"

# Build the agent and the tests.
[group("everyday")]
build:
    cargo build --workspace --bin lictor --tests --examples

# Check formatting, lints and the agent's unit tests. Needs no root, and takes under 3 minutes once built.
[group("everyday")]
quick:
    @trap 'echo "just quick took $SECONDS s"' EXIT; \
        cargo fmt --all --check; \
        cargo clippy --workspace --all-targets --quiet -- -D warnings; \
        cargo nextest run --workspace -E '{{agent}}'

# Run every Rust test: rules, storage, simulator, real processes and clients.
[group("everyday")]
test *ARGS: plugins build
    cargo nextest run --workspace --run-ignored all -E "$(tests/runnable) and not test(real_vault::)" "$@"

# Run the unit tests of one package, such as agent-dns.
[group("everyday")]
unit PACKAGE *ARGS:
    cargo nextest run -p features -p {{PACKAGE}} "${@:2}"

# Run the unit tests, simulations and real-process tests of one area: fleet, mesh or plugins.
[group("everyday")]
area NAME *ARGS:
    #!/usr/bin/env bash
    set -euo pipefail
    case $1 in
    fleet) packages='package(agent-fleet*)'
        modules='fleet|repair::|site_|desired_state|rollout|stranding|updates?::|release|dialing|notify::sites' ;;
    mesh) packages='package(agent-proxy) or package(agent-mesh-rules)' modules='(stalled_)?mesh|gateway|intention|last_known|power_cut::' ;;
    plugins) packages='package(agent-wasm)' modules='plugin|sdk::|discovery::|notify::|measurements::' ;;
    *) echo "unknown area $1: use fleet, mesh or plugins" >&2; exit 2 ;;
    esac
    just plugins build
    cargo nextest run --workspace --run-ignored all -E "$(tests/runnable) and ($packages or test(/(^|::)($modules)/))" "${@:2}"

# Run the formatters, linters, type checkers and license checks.
[group("everyday")]
check: (_stages "fmt" "lint" "deny")

# Run all tests, as `tests/run --all` does.
[group("everyday")]
test-all:
    tests/run --all

# Run everything that CI runs.
[group("everyday")]
ci:
    #!/usr/bin/env bash
    set -euo pipefail
    # Most tests wait for timers, and the checks get only the CPU time that they leave. In their own target directory,
    # the checks hold no lock that a test needs.
    checks=${CARGO_TARGET_DIR:-target}/checks
    mkdir -p "$checks"
    CARGO_TARGET_DIR=$checks chrt --idle 0 just check &>"$checks/log" &
    status=0
    tests/run --all || status=$?
    wait $! || status=$?
    cat "$checks/log"
    exit $status

# Build and check the whole release for x86_64 and aarch64 in dist/ (see cross/README.md). Needs root.
[group("everyday")]
cross *ARCHITECTURES:
    cross/build {{ARCHITECTURES}}

# Start a demo: a `cluster` with changing services, or a `fleet` of 20 sites with a bad rollout.
[group("everyday")]
demo KIND="cluster":
    @[[ "{{KIND}}" =~ ^(cluster|fleet)$ ]] || { echo "unknown demo {{KIND}}: use cluster or fleet" >&2; exit 2; }
    cargo build --workspace --quiet
    tests/ui/{{ if KIND == "fleet" { "demo_fleet" } else { "demo" } }}.py "${CARGO_TARGET_DIR:-target}/debug/lictor"

# Build the manual as a searchable site in <target>/manual/html. Needs mdbook.
[group("everyday")]
docs:
    docs/build-site

# Build one static binary into dist/: x86_64 or aarch64, full or edge.
[group("release")]
binary ARCHITECTURE FLAVOR="full":
    cross/binary {{ARCHITECTURE}} {{FLAVOR}}

# Build the release binary and print its size.
[group("release")]
release:
    cargo build --release -p lictor
    @ls -l "${CARGO_TARGET_DIR:-target}/release/lictor"

# Build the commit again in another directory, and compare the result with dist/ byte for byte. Needs root.
[group("release")]
reproduce *ARCHITECTURES:
    cross/reproduce {{ARCHITECTURES}}

# Regenerate the license notices that every artifact includes. Run it after a change of dependencies or of Rust.
[group("release")]
notices:
    cross/notices/generate

# Run the slow checks that CI omits: edge lints, all real tests on the static binary, all seeds, disk faults, fuzzing.
[group("release")]
release-check: _lint-edge plugins real-static sim-all disk-faults fuzz
    cargo nextest run --workspace --ignore-default-filter --run-ignored all -E 'package(agent-*) and test(/::variations::/)'
    tests/run

# Run the tests of real processes against the static binary, whose C library differs. LICTOR=path skips its build.
[group("release")]
real-static *ARGS: plugins build
    LICTOR="${LICTOR:-$(cross/binary "$(uname -m)" full)}" cargo nextest run --workspace --test suite \
        --ignore-default-filter -E "$(tests/runnable) and not test(real_vault::)" "$@"

# Check the dependencies for security advisories. Downloads the advisory database; not part of `just ci`.
[group("release")]
advisories *ARGS:
    tests/advisories "$@"

# Check the formatting of the agent, plugins, SDK, fuzz targets and plugin template.
[group("parts of CI")]
fmt:
    cargo fmt --all --check
    cargo fmt --all --check --manifest-path plugins/Cargo.toml
    cargo fmt --all --check --manifest-path tests/guests/Cargo.toml
    rustfmt --check --edition 2024 sdk/templates/rust/*.rs

# Run the linters and type checkers. Covers the fuzz targets and the API documentation.
[group("parts of CI")]
lint:
    tests/lint/run
    tests/features/check
    cargo clippy --workspace --all-targets --features fuzz/daemon -- -D warnings
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --lib --no-deps
    cargo clippy --manifest-path plugins/Cargo.toml --target-dir "$plugins" --workspace --all-targets -- -D warnings
    cargo clippy --manifest-path plugins/Cargo.toml --target-dir "$plugins" -p lictor-plugin --all-targets -- -D warnings
    cargo clippy --manifest-path tests/guests/Cargo.toml --target-dir "$guests" --release --target wasm32-wasip2 -- -D warnings

# Check the agent and plugins for disallowed licenses and crates. Contacts only the crate registry.
[group("parts of CI")]
deny:
    cargo deny --all-features check --hide-inclusion-graph bans licenses sources
    cargo deny --manifest-path plugins/Cargo.toml --target wasm32-wasip2 --all-features check \
        --hide-inclusion-graph --allow license-not-encountered --allow license-exception-not-encountered \
        bans licenses sources

# Build the plugins into <target>/plugins and the guests, and run the native unit tests of the plugins and the SDK.
[group("parts of CI")]
plugins:
    cargo build --release --manifest-path plugins/Cargo.toml --target wasm32-wasip2 --target-dir "$plugins"
    cargo build --release --manifest-path tests/guests/Cargo.toml --target wasm32-wasip2 --target-dir "$guests"
    cargo test --quiet --manifest-path plugins/Cargo.toml --target-dir "$plugins" --workspace
    cargo test --quiet --manifest-path plugins/Cargo.toml --target-dir "$plugins" -p lictor-plugin

# Test only the state machine and the rules.
[group("parts of CI")]
core *ARGS:
    cargo nextest run -p features -p agent-core -p 'agent-*-rules' -p agent-fleet-records "$@"

# Run only the simulator tests. SEED=n runs one seed.
[group("parts of CI")]
sim *ARGS:
    cargo nextest run --workspace --test simulations "$@"

# Run only the tests that use real processes and third-party clients.
[group("parts of CI")]
real *ARGS:
    cargo build --workspace --bin lictor --test suite
    cargo nextest run --workspace --test suite "$@"

# Test an agent with the edge feature set.
[group("parts of CI")]
edge: plugins build
    tests/edge

# Test the web UI in a browser. Runs all workflows unless you name some.
[group("parts of CI")]
ui *FLOWS: plugins build
    #!/usr/bin/env bash
    set -euo pipefail
    if [[ -z ${LICTOR_SKIP_NO_TESTS:-} || $EUID -ne 0 ]] && ! hash node chromium chromedriver; then
        echo "skipped, needs node, chromium and chromedriver: the web UI tests" >&2
        exit 0
    fi
    node --test tests/ui/
    timeout 900 tests/ui/flows.py "${CARGO_TARGET_DIR:-target}/debug/lictor" {{FLOWS}}

# Run the simulator with every seed. Required before a release.
[group("simulations with more seeds")]
sim-all:
    SIM_SEEDS=all cargo test --workspace --test simulations --config tests/sim/optimized.toml

# Run the Raft cluster simulations twice: with and without openraft's assertions.
[group("simulations with more seeds")]
sim-asserts:
    just sim --config profile.dev.package.validit.debug-assertions=true cluster::
    just sim --config profile.dev.package.openraft.debug-assertions=false cluster::

# Simulate Raft clusters: COUNT seeds starting at FIRST.
[group("simulations with more seeds")]
clusters COUNT="1000" FIRST="0": (_seeds "cluster::invariants_hold_under_random_faults" COUNT FIRST)

# Simulate a datacenter of complete agents: COUNT seeds starting at FIRST.
[group("simulations with more seeds")]
worlds COUNT="1000" FIRST="0": (_seeds "agents::invariants_hold_under_random_faults" COUNT FIRST)

# Simulate sessions, locks, tokens and checks through long faults: COUNT seeds starting at FIRST.
[group("simulations with more seeds")]
long-faults COUNT="500" FIRST="0": (_seeds "agents::locks_tokens_and_health_survive_long_faults" COUNT FIRST)

# Compare a client agent's views with direct reads, under faults: COUNT seeds starting at FIRST.
[group("simulations with more seeds")]
views COUNT="500" FIRST="0": (_seeds "agents::queries_served_from_cached_views_match_direct_reads" COUNT FIRST)

# Simulate sidecars and a gateway through an upgrade, a canary and server outages: COUNT seeds starting at FIRST.
[group("simulations with more seeds")]
meshes COUNT="50" FIRST="0": (_seeds "agents::mesh_traffic_survives_server_outages_and_obeys_intentions" COUNT FIRST)

# Simulate gossip among MEMBERS agents and print the timings. 5,000 members need several minutes and 8 GB of memory.
[group("simulations with more seeds")]
gossip MEMBERS="1000":
    GOSSIP_MEMBERS={{MEMBERS}} cargo test --release -p sim --test simulations -- --nocapture --test-threads 1 gossip::

# Simulate a week at a small site: COUNT seeds starting at FIRST.
[group("simulations with more seeds")]
week COUNT="100" FIRST="0": (_seeds "week::invariants_hold_under_random_faults" COUNT FIRST)

# Simulate federations of three datacenters and a peer: COUNT seeds starting at FIRST.
[group("simulations with more seeds")]
federations COUNT="300" FIRST="0": (_seeds "federation::invariants_hold_under_random_faults" COUNT FIRST)

# Simulate the loss of servers, datacenters and network paths in a federation: COUNT seeds starting at FIRST.
[group("simulations with more seeds")]
datacenter-losses COUNT="300" FIRST="0": (_seeds "datacenter_loss::invariants_hold_under_random_faults" COUNT FIRST)

# Simulate a hub and its sites: COUNT seeds starting at FIRST.
[group("simulations with more seeds")]
fleets COUNT="300" FIRST="0": (_seeds "fleet::invariants_hold_under_random_faults" COUNT FIRST)

# Simulate staged rollouts with power cuts: COUNT seeds starting at FIRST.
[group("simulations with more seeds")]
rollouts COUNT="300" FIRST="0": (_seeds "rollout::a_rollout_loses_no_progress_and_skips_no_stage_gate_during_power_cuts" COUNT FIRST)

# Simulate the rules for releases, with flawed releases, faults and a hostile hub: COUNT seeds starting at FIRST.
[group("simulations with more seeds")]
updates COUNT="300" FIRST="0": (_seeds "update::invariants_hold_under_random_faults" COUNT FIRST)

# Simulate repairs of a broken site, with faults and a hostile hub: COUNT seeds starting at FIRST.
[group("simulations with more seeds")]
repairs COUNT="1000" FIRST="0": (_seeds "repair::invariants_hold_under_random_faults" COUNT FIRST)

# Simulate bad revisions, absent nodes, restores, relabeling and windows: COUNT seeds starting at FIRST.
[group("simulations with more seeds")]
strandings COUNT="500" FIRST="0": (_seeds "stranding::invariants_hold_under_random_faults" COUNT FIRST)

# Run the crates' tests with CASES random cases per property. Pass the same CASES and SEED to repeat a failure.
[group("generated tests")]
properties CASES="40000" SEED=`od -An -N4 -tu4 /dev/urandom | tr -d ' '`:
    @echo "just properties {{CASES}} {{SEED}}"
    PROPTEST_CASES={{CASES}} PROPTEST_RNG_SEED={{SEED}} cargo nextest run --workspace -E 'not (package(sim) or package(real))'

# Check CASES generated ACL cases against a model and against Consul 1.8.7, starting at SEED.
[group("generated tests")]
acl-cases CASES="10000" SEED="0": build
    CASES={{CASES}} SEED={{SEED}} cargo test --workspace --test suite -- --nocapture authorization::property authorization::differential

# Test storage under power cuts and disk damage, with 1 and 3 servers: COUNT seeds starting at FIRST.
[group("generated tests")]
disk-faults COUNT="2000" FIRST="0":
    SEEDS={{COUNT}} SEED={{FIRST}} cargo test --workspace --lib --quiet -- --nocapture disk::faults::seeded persist::fault_tests

# Fuzz every parser for SECONDS each.
[group("generated tests")]
fuzz SECONDS="60":
    tests/fuzz/run {{SECONDS}}

# Check that the rules' unit tests detect small changes to FILES, such as 'acl/rights.rs'. Needs cargo-mutants.
[group("generated tests")]
mutants FILES *ARGS:
    env -u CARGO_TARGET_DIR cargo mutants -p agent-core -p 'agent-*-rules' -p agent-fleet-records -f 'agent/*/src/{{FILES}}' {{ARGS}} \
        -C --lib -C --config=profile.dev.opt-level=0

# Run real clusters through short and long faults for MINUTES. CONTROL=consul tests Consul instead. Needs root.
[group("long tests of real agents")]
faults MINUTES="30" SEED="1" CLIENTS="2":
    cargo build --release --quiet -p lictor
    cargo build --release --quiet -p real --bin faults
    "${CARGO_TARGET_DIR:-target}/release/faults" {{MINUTES}} {{SEED}} {{CLIENTS}}

# Upgrade a secured fleet from the binary OLD, hub first and sites first. LICTOR=path skips the build. Needs root.
[group("long tests of real agents")]
upgrade OLD *OPTIONS:
    [ -n "${LICTOR:-}" ] || cargo build --workspace --bin lictor --quiet
    for order in hub-first sites-first; do \
        tests/fleet/upgrade.py "{{OLD}}" "${LICTOR:-${CARGO_TARGET_DIR:-target}/debug/lictor}" "$order" {{OPTIONS}}; \
    done

# Upgrade a secured federation from the binary OLD, in both orders. LICTOR=path skips the build. Needs root.
[group("long tests of real agents")]
upgrade-federation OLD *OPTIONS:
    [ -n "${LICTOR:-}" ] || cargo build --workspace --bin lictor --quiet
    for order in primary-first secondaries-first; do \
        tests/fleet/upgrade_federation.py "$1" "${LICTOR:-${CARGO_TARGET_DIR:-target}/debug/lictor}" "$order" "${@:2}"; \
    done

# Kill both leaders of a federation with slow links and disks. LICTOR=path skips the build. Needs root; not in CI.
[group("long tests of real agents")]
slow-federation *OPTIONS:
    tests/fleet/slow_federation.py "${LICTOR:-$(cross/binary "$(uname -m)" full)}" "$@"

# Run a secured hub and 30 sites for MINUTES, with a fault every minute. LICTOR=path skips the build. Needs root.
[group("long tests of real agents")]
soak MINUTES="60" *OPTIONS:
    tests/fleet/soak.py "${LICTOR:-$(cross/binary "$(uname -m)" full)}" {{MINUTES}} {{OPTIONS}}

# Roll out good and bad revisions to SITES real sites, of which 10% are offline.
[group("long tests of real agents")]
real-rollout SITES="100": build
    SITES={{SITES}} cargo test --workspace --test suite rollout::a_bad_revision

# Roll out one good and three bad revisions to SITES real sites under default deny, and print the fleet's history.
[group("long tests of real agents")]
real-pipeline SITES="50": build
    SITES={{SITES}} cargo test --workspace --test suite -- --nocapture rollout::pipeline::

# Set up a hub, SHOPS shops behind NAT and their tills from one disk image, with `lictor init`. Needs root.
[group("long tests of real agents")]
real-shops SHOPS="20": plugins build
    SHOPS={{SHOPS}} cargo test --workspace --test suite init::fleet::

# Update SITES real sites, and undo bad releases. SECOND_BUILD=path updates to that binary instead of a script.
[group("long tests of real agents")]
real-updates SITES="20": build
    SITES={{SITES}} cargo test --workspace --test suite -- --test-threads 1 updates::fleet::

# Run Nomad, Vault, Traefik and other programs against lictor. LICTOR=path skips the build. Needs root; not in CI.
[group("long tests of real agents")]
ecosystem *SCENARIOS:
    #!/usr/bin/env bash
    set -euo pipefail
    if [ -n "${LICTOR:-}" ]; then exec tests/ecosystem/run "$LICTOR" {{SCENARIOS}}; fi
    just build
    tests/ecosystem/run "${CARGO_TARGET_DIR:-target}/debug/lictor" {{SCENARIOS}}
    if [ -z "{{SCENARIOS}}" ]; then
        VAULT="$(tests/ecosystem/install vault)/vault" tests/ecosystem/isolate \
            cargo nextest run --offline --workspace --run-ignored only -E 'test(real_vault::)'
    fi

# Run the image, compose.yaml and the chart on Docker, Podman and a kubelet. LICTOR=path skips the build. Needs root.
[group("long tests of real agents")]
containers *SCENARIOS:
    tests/containers/run "${LICTOR:-$(cross/binary x86_64)}" {{SCENARIOS}}

# Run the arm64 package on emulated 128 MB devices through shortages and power cuts. Needs root; not in CI.
[group("long tests of real agents")]
device *OPTIONS: plugins build
    lictor=${CARGO_TARGET_DIR:-target}/debug/lictor; \
        package=${PACKAGE:-$(tests/device/package "$lictor" "$(cross/binary aarch64)" "$plugins/wasm32-wasip2/release")}; \
        tests/device/run "$lictor" "$package" {{OPTIONS}}
    [ -n "${PACKAGE:-}{{OPTIONS}}" ] || { just --no-deps device-install && just --no-deps device-install --update; }

# Install emulated devices with install.sh, and let them join at their first boot. Needs root; not in CI.
[group("long tests of real agents")]
device-install *OPTIONS: plugins build
    #!/usr/bin/env bash
    set -euo pipefail
    lictor=${CARGO_TARGET_DIR:-target}/debug/lictor
    if [ -z "${RELEASE:-}" ]; then
        RELEASE=$(mktemp -d)
        trap 'rm -rf "$RELEASE"' EXIT
        flavor=full
        [ "${1:-}" != --footprint ] || flavor=edge
        COMPILER=$lictor cross/release-directory "$(cross/binary aarch64 $flavor)" "$plugins/wasm32-wasip2/release" "$RELEASE"
    fi
    tests/device/run "$lictor" "$RELEASE" {{OPTIONS}}

# Update an emulated device with a read-only root from its hub, through power cuts. Needs root; not in CI.
[group("long tests of real agents")]
device-update *OPTIONS: (device-install "--update" OPTIONS)

# Install `edge` with three plugins on an emulated device with little flash, and update it twice. Needs root; not in CI.
[group("long tests of real agents")]
device-footprint *OPTIONS: (device-install "--footprint" OPTIONS)

# Benchmark the shipped binary against its peers and BASELINE=path: all parts, or e.g. `release` (see tests/bench/README.md).
[group("benchmarks")]
bench *ARGS:
    cargo build --release --quiet -p bench
    cargo build --release --quiet --manifest-path plugins/Cargo.toml --target wasm32-wasip2 --target-dir "$plugins"
    case " {{ARGS}} " in *" templates "*) export VAULT="${VAULT:-$(tests/ecosystem/install vault)/vault}" ;; esac; \
        LICTOR="${LICTOR:-$(cross/binary "$(uname -m)" full)}"; CONSUL="${CONSUL:-$(tests/real/get-consul --etcd)}"; \
        EDGE="${EDGE-$(cross/binary "$(uname -m)" edge)}"; export LICTOR EDGE CONSUL; "${CARGO_TARGET_DIR:-target}/release/bench" {{ARGS}}

# Measure the traffic of idle sites behind NATs, in about 10 minutes. LICTOR=path skips the build. Needs root.
[group("benchmarks")]
bench-nat SECONDS="300":
    [ -n "${LICTOR:-}" ] || just build
    tests/bench/nat "${LICTOR:-${CARGO_TARGET_DIR:-target}/debug/lictor}" {{SECONDS}}

# Worsen links, disks and CPUs until lictor and Consul stop. LICTOR=path skips the build. Needs root; not in CI.
[group("benchmarks")]
bench-range *OPTIONS:
    tests/bench/operating_range.py "${LICTOR:-$(cross/binary "$(uname -m)" full)}" \
        "${CONSUL:-$(tests/real/get-consul)}" "$@"

# Manage a site while 200 stalled or slow visitors fill its 1 Mbit/s uplink. LICTOR=path skips the build. Needs root.
[group("benchmarks")]
slow-visitors *OPTIONS:
    tests/bench/visitors.py "${LICTOR:-$(cross/binary "$(uname -m)" full)}" {{OPTIONS}}

# Measure how long the web UI's pages take to open at a hub with SITES simulated sites, e.g. 5000,20000.
[group("benchmarks")]
ui-speed SITES="5000":
    cargo build --workspace --quiet
    tests/ui/fleet_speed.py "${CARGO_TARGET_DIR:-target}"/debug/{lictor,bench} {{SITES}}

# The tests that `tests/run` leaves out.
_remaining-tests: (_stages "plugins" "build" "_remaining-rust-tests" "edge" "ui")
    @tests/runnable >/dev/null

_remaining-rust-tests:
    cargo nextest run --workspace --run-ignored only -E "$(tests/runnable) and ({{agent}})"
    cargo nextest run --workspace -E "$(tests/runnable 2>/dev/null) and not ({{agent}})"

_stages +STAGES:
    @for stage in {{STAGES}}; do \
        started=$SECONDS; echo "==> just $stage"; just --no-deps "$stage"; \
        echo "==> just $stage took $((SECONDS - started)) s"; \
    done

_lint-edge:
    cargo clippy --workspace --exclude features --no-default-features --bin lictor --test suite -- -D warnings

# Runs one simulator test on all cores, without nextest's time limit.
_seeds TEST COUNT FIRST:
    SEED={{FIRST}} SEEDS={{COUNT}} cargo test --workspace --test simulations -- --nocapture --exact {{TEST}}
