# Every target installs what the machine lacks first, and shares one target directory, so that RocksDB is compiled once
# (docs/design/adr/0002-one-profile.md).
export CARGO_TARGET_DIR ?= $(HOME)/.cache/flotilla/target
# Always these names: another name for the same compiler would compile RocksDB anew.
export CC := ccache cc
export CXX := ccache c++

.PHONY: demo test lint build dist sim cost bench bench-versus-etcd bench-limits bench-scaling bench-idle bench-failover bench-geo bench-soak bench-overload bench-price e2e e2e-bank e2e-histories e2e-abandon e2e-contend e2e-power e2e-latency packages

# A cluster of NODES nodes on this machine, one of them killed under load; its last line tells what came of it.
NODES ?= 3
demo: build
	@bin/flotilla demo --nodes $(NODES)

# Every test, and the short end-to-end run: real processes, a client that knows only their addresses, three kills. The
# tests have built the programs already; `build` before them would compile much twice, with other features.
test: packages
	cargo test --release --workspace
	@$(link)
	@scripts/e2e/run load --kills 3 --records 6000 --acknowledged 6000

lint: packages
	cargo fmt --all --check
	cargo clippy --release --workspace --all-targets -- -D warnings
	cargo test --release -p flotilla-xtask

# The programs, linked into bin/.
link = mkdir -p bin && ln -sf $(CARGO_TARGET_DIR)/$(or $(PROFILE),release)/flotilla bin/flotilla && \
	ln -sf $(CARGO_TARGET_DIR)/$(or $(PROFILE),release)/flotilla-bench bin/flotilla-bench
build: packages
	cargo build --release -p flotilla-node -p flotilla-bench -p flotilla-sim
	@$(link)

# The same, optimised as a whole: what is installed, and what is measured. Takes some minutes more.
dist: PROFILE = dist
dist: packages
	CARGO_INCREMENTAL=0 cargo build --profile dist -p flotilla-node -p flotilla-bench
	@$(link)

# Simulated clusters, one from each seed (docs/design/simulation.md).
SEEDS ?= 1000
sim: packages
	cargo run --release -q -p flotilla-sim --bin flotilla-sim -- --seeds $(SEEDS)

# Reports say which code they measured. The harness hears of it when it runs, not when it is built: else it would be
# built anew for each commit.
bench bench-%: export FLOTILLA_REVISION = $(shell git describe --always 2>/dev/null && \
	{ git diff --quiet HEAD -- . ':!bench/results' || echo with changes; })

# What a put costs the fleets, counted by a simulated processor, which always counts the same (docs/performance.md). OF names a
# function whose calls are told, as in make cost OF=Fleet::turn_of.
cost: packages
	@scripts/cost $(OF)

# Load on a cluster that runs; BENCH goes to the harness, as in BENCH="kv --clients 64".
BENCH ?= --help
bench: dist
	@bin/flotilla-bench $(BENCH)

# Flotilla and etcd on this machine, in turns, in less than 25 minutes; the last lines tell how many times better Flotilla
# is. VERSUS goes to the harness: VERSUS="--rounds 1 --duration 1s --clients 64 --keys 100000" takes a minute, and leaves
# bench/results as it is.
bench-versus-etcd: dist
	@bin/flotilla-bench versus etcd $(or $(VERSUS),--json bench/results/versus-etcd.json)

# What the harness measures with clusters that it starts itself (docs/performance.md). OPTIONS goes to it, as in
# make bench-failover OPTIONS="--runs 3". With such options bench/results stays as it is.
bench-limits bench-scaling bench-idle bench-failover bench-geo bench-soak bench-overload bench-price: bench-%: dist
	@bin/flotilla-bench $* $(or $(OPTIONS),--json bench/results/$*.json)

# Three processes, a client that knows only their addresses, and kill -9 (scripts/e2e): records, then a bank, then random
# transactions. E2E goes to the script, in e2e to the first.
e2e: build
	@scripts/e2e/run load $(E2E)
	@scripts/e2e/run bank
	@scripts/e2e/run histories

# Transfers between accounts in interactive transactions, whose sum must never change.
e2e-bank: build
	@scripts/e2e/run bank $(E2E)

# Random transactions at all isolation levels, whose histories must show no anomaly that their level forbids.
e2e-histories: build
	@scripts/e2e/run histories $(E2E)

# A transaction of 100,000 locks whose client dies, and one whose node dies: how long others wait, and what is left.
e2e-abandon: build
	@scripts/e2e/run abandon $(E2E)

# Deadlocks of two and of five transactions, and one counter for 64 clients.
e2e-contend: build
	@scripts/e2e/run contend $(E2E)

# Records again, with power cuts, on file systems of its own: needs root.
e2e-power: build
	@scripts/e2e/run power $(E2E)

# What transactions cost with 10 ms between any two nodes (docs/performance.md).
e2e-latency: build
	@scripts/e2e/run latency $(E2E)

# The harness is tested with etcd, too. What was asked for says so: `packages` is made once, also for `make lint test`.
packages:
	@scripts/install-packages $(if $(filter test bench-versus-etcd,$(MAKECMDGOALS)),etcd-server) $(if $(filter cost,$(MAKECMDGOALS)),valgrind)
