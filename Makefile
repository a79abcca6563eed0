# Every target first installs the system packages that it needs. The profiles and the prebuilt libraries are explained
# in docs/design/adr/0002-build-profiles.md.
export CARGO_TARGET_DIR ?= $(HOME)/.cache/flotilla/target
# Cargo rebuilds the C libraries whenever these values change, even if they name the same compiler.
export CC := ccache cc
export CXX := ccache c++

# The version of librocksdb-sys ends with that of RocksDB, as in 0.19.0+11.8.1.
ROCKSDB_VERSION := $(shell sed -n '/^name = "librocksdb-sys"/ { n; s/.*+\(.*\)"/\1/p }' Cargo.lock)
ROCKSDB_PREFIX := $(HOME)/.cache/flotilla/rocksdb-$(ROCKSDB_VERSION)
export ROCKSDB_LIB_DIR := $(ROCKSDB_PREFIX)/lib
# The distribution's jemalloc. Its folder goes on the linker's search path, so it must not hold another RocksDB.
export JEMALLOC_OVERRIDE := $(HOME)/.cache/flotilla/jemalloc/libjemalloc_pic.a

# BOLT is tested only on x86-64 (docs/design/adr/0120-code-layout.md).
BOLT ?= $(if $(filter x86_64,$(shell uname -m)),yes,no)
# bin/ links to the programs of `build` or of `dist-binaries`, whichever ran last. This folder always has the latter.
DIST_FOLDER := dist$(if $(filter no,$(BOLT)),,/laid-out)
DIST_DIR := $(abspath $(CARGO_TARGET_DIR))/$(DIST_FOLDER)

NODES ?= 6
SEEDS ?= 1000
FIRST_SEED ?= 0
SECONDS ?= 300
MINUTES ?= 120
STORES ?= 10,100
IMAGE ?= flotilla:local

# The tools of the release and documentation targets, from conda-forge.
HELM := kubernetes-helm
CARGO_DENY := cargo-deny=0.19
DOCS_TOOLS := mdbook=0.5 lychee=0.23
WORKFLOW_LINTERS := actionlint=1.7 shellcheck=0.11
# Puts the conda-forge packages $(1) on the PATH of the command that follows.
with_tools = PATH="$(subst $() ,,$(1:%=$(HOME)/.cache/flotilla/tools/%/bin:))$$PATH"

.PHONY: help demo dev test test-quick test-scenarios libraries shell
.PHONY: lint build dist dist-binaries image sim models fuzz random-sql bench costs packages
.PHONY: e2e e2e-placement e2e-monitoring e2e-compose e2e-kubernetes e2e-systemd e2e-sql e2e-coordination sqllogictest
.PHONY: e2e-differential e2e-regions e2e-tutorial e2e-apps e2e-etcd e2e-python wheel
.PHONY: e2e-abuse e2e-backup e2e-console e2e-isolation e2e-large e2e-lifecycle e2e-merges e2e-recover sim-scale-out
.PHONY: e2e-standby sim-standby e2e-replication sim-replication
.PHONY: explore soak e2e-follow-load e2e-gray e2e-incidents e2e-upgrade
.PHONY: release e2e-release crates deny lint-workflows api-baseline docs figures verify

define HELP
Usage: make TARGET [VARIABLE=value ...]

  demo               Start a cluster in three datacenters, kill one under load, and verify every write.  NODES=6
  dev                Build the unoptimised bin/dev/flotilla, which the demo and the tests run.
  test               Run the tests, the getting-started guide and a short end-to-end run.
  test-quick         Run only the unit tests and the SQL case files, for use while editing.
  test-scenarios     Run most benchmark scenarios briefly and check their reports. `make test` runs only versus-etcd.
  lint               Check formatting, clippy, the dependency rules and the compatibility of the gRPC API.
  lint-workflows     Check the GitHub workflows with actionlint.
  deny               Check the dependencies with cargo-deny. Default: CHECKS="advisories bans licenses sources"
  docs               Build the documentation site in bin/docs, and check all links. Needs micromamba.
  shell              Start a shell in which cargo shares the libraries and the compiled crates with these targets.
  build              Build the optimised bin/flotilla and bin/flotilla-bench, for use on this machine.
  dist               Build the same for other machines, with RocksDB linked in, link-time optimisation and, on x86-64, a
                     code layout from a profile, and the Debian package bin/flotilla_*.deb.  BOLT=no skips the layout.
  wheel              Build the Python SDK, bin/flotilla_client-*.whl.
  crates             Package the Rust SDK and the crates that it needs, and compile the packages.
  release            Build the archive, the Debian package, the Helm chart, the wheel, licence notices and checksums
                     in bin/release. Publishes nothing.
  verify             Run all long suites, and record their results in docs/design/verification.md. Can be interrupted
                     and resumed.  ARGS="--help"
  api-baseline       Make the current gRPC API the one that `make lint` protects. Run it only for a release.
  image              Build the container image with Docker.  IMAGE=flotilla:local  BASE=debian:trixie-slim
  sim                Run the deterministic simulator.  SEEDS=1000 ARGS="--sql all"
  sim-scale-out      Count the messages per operation in simulated clusters of 10 and 100 stores.  STORES=10,100
  explore            Run short schedules of SQL sessions in the simulator, with every combination of three features.
                     ARGS="--help"  ARGS="parent=homed a=move-parent b=delete-parent" replays one.
  models             Model-check merges, read leases, local limits and best-effort locks, and each of their rules.
                     ARGS="--list"  ARGS="--without barrier-flush"
  fuzz               Fuzz the decoders, each target for SECONDS=300. Default: all targets.
                     TARGET=peer_frames|peer_messages|raft_entries|snapshot_frames|storage_keys|import_rows|
                     pg_messages|pgoutput|sql_text|sql_values|sql_keys|copy_data|etcd_json|etcd_requests
  random-sql         Run random SQL statements, function calls and input.  SEEDS=1000  FIRST_SEED=0
  e2e                Test three real processes under faults. Default: load, bank and histories.
                     SCENARIO=load|bank|histories|abandon|contend|power  ARGS="--help"
  e2e-placement      Test splits, balancing, the loss of a datacenter and decommissioning on nine real
                     processes. Takes three to five minutes.  ARGS="--help"
  e2e-lifecycle      Load 3 GiB into three nodes, grow to five, delete nine tenths and shrink to three, while nodes are
                     killed. Needs 27 GiB of disk space.  ARGS="--size 256MiB"
  e2e-merges         Empty 1,000 ranges and drop ten split tables, and wait until fewer than ten ranges remain.
                     ARGS="--nodes 5"
  e2e-follow-load    Load one node after another through SQL, gRPC and etcd, and check that the leaders follow.
  e2e-regions        Run nine processes in three regions behind delays. Compare their latency with the planner's, and
                     check reads at read lease holders while nodes are killed, paused and cut off.  ARGS="--help"
  e2e-tutorial       Run the multi-region tutorial against flotilla demo --regions, and check its output and its
                     latencies.  ARGS=--update writes the output into the tutorial.
  e2e-coordination   Test watches, sessions, locks, elections and queues while nodes are killed and clients are
                     paused. Takes two to three minutes.  ARGS="--help"
  e2e-python         Check the types and the guide of the Python SDK, and test it, blocking and with asyncio, on three
                     TLS nodes that are killed and paused.  ARGS="--help"
  e2e-abuse          Attack the memory, the shared resources and the privileges of three TLS nodes, beside a
                     well-behaved client that must see no error.  ARGS="--help"
  e2e-console        Test every page of the web console in headless Chromium, also on a phone's screen, by keyboard
                     and without a quorum.  ARGS="--screenshots DIR"
  e2e-incidents      Stage the six incidents of the runbook on three TLS nodes, and find each cause with its commands.
  soak               Run all features together on three TLS nodes, with a fault every minute. Check invariants, growth
                     and slow-downs, and write charts into soak-results/.  MINUTES=120  ARGS="--help"
  e2e-upgrade        Upgrade three nodes from an older build, roll back and upgrade again, under the load of soak.
                     OLD=folder with the program flotilla, or a git revision to build  ARGS="--help"
  e2e-gray           Test hung files, starved processes, damaged files, overload and partial partitions on real
                     processes. Default: all of testing/e2e/gray.  SCENARIO=unhealthy ARGS="--help"
  e2e-recover        Destroy a majority of the nodes under load, and test flotilla recover.  ARGS="--help"
  e2e-backup         Test backups and restores under load while nodes are killed, with a directory, S3 (SeaweedFS) and
                     Azure (Azurite).  ARGS="--help"
  e2e-standby        Test a continuous backup and a standby under faults: switch over and back, then kill the primary.
                     SCENARIO=cost measures the throughput with and without the backup.  ARGS="--help"
  sim-standby        Simulate a primary and its standby under random faults.  SEEDS=1000 FIRST_SEED=0
  e2e-replication    Move PostgreSQL in and back under pgbench and faults, move Gitea in, and publish to PostgreSQL,
                     pg_recvlogical and Debezium.  SCENARIO=cost measures lag and throughput.  ARGS="--help"
  sim-replication    Simulate replication streams under random faults.  SEEDS=1000 FIRST_SEED=0
  e2e-sql            Test SQL on real processes: psql, pgbench, psycopg, SQLAlchemy and Django; transfers and index
                     builds under faults; the disk space of dropped data; 5,000 tables. Default: all four.
                     SCENARIO=clients|faults|space|tables, or deletes for the disk space of three million deleted keys
                     ARGS="--help"
  e2e-differential   Compare random expressions and queries with PostgreSQL 15: rows, types and errors.
                     ARGS="--help"
  e2e-apps           Run Gitea, Airflow, dbt, pg_dump and other unmodified applications, and the test suites of
                     SQLAlchemy and Django, on PostgreSQL and on three nodes. Default: all three.
                     SCENARIO=all|compliance|django_suite  ARGS="--help"
  e2e-etcd           Test the etcd API with etcdctl, Kubernetes and Patroni while nodes are killed, compare it with etcd
                     3.5, and import and restore keyspaces. Default: all of these. With a scenario, ARGS="--help".
                     SCENARIO=etcdctl|differential|kubernetes|patroni|moving_in|restore, or large for a keyspace of
                     9 GiB, or steady for the disk space under half an hour of updates
  e2e-isolation      Compare random interleavings of READ COMMITTED transactions with PostgreSQL: results, errors and
                     who waits, while ranges split and leaders move. Without ARGS, first check that no commit relies on
                     a lost lock or row.  SCENARIO=compare|commit_conditions  ARGS="--help"
  e2e-large          Test transactions of two million rows, rows of 256 KiB and statements on large tables, within 1 GiB
                     of memory for each process.  ARGS="--rows 50000"
  sqllogictest       Compare Flotilla with PostgreSQL on SQLite's sqllogictest files.  CORPUS=folder  ARGS="--help"
  e2e-monitoring     Test the alerts and the dashboard with Prometheus and a real cluster. Takes six minutes.
  e2e-compose        Test the Compose manifests in a private Docker engine: nine nodes with TLS and gateways lose a
                     region and a node, and replace their certificates. Needs root.  ARGS="--help"
  e2e-systemd        Test the Debian package and the systemd units in containers. Needs root.  ARGS="--help"
  e2e-release        Build the release files, install the archive and the package in clean Debian roots, and run the
                     demo from each. Needs root.
  e2e-kubernetes     Test the Helm chart on a private Kubernetes cluster, under load. In three zones: an upgrade, a
                     rolling restart and the loss of a zone. In three regions: the loss of one. Needs root.
                     SCENARIO=zones|regions  ARGS="--help"
  bench              Run a benchmark. These scenarios start their own cluster:
                     SCENARIO=versus-etcd|versus-etcd-api|versus-postgres|versus-postgres-large|contention|txn-cost|
                     tls-cost|breakdown|scale-out|idle|failover|adversity|backup|coordination|geo|overload
                     These load a running one: SCENARIO=kv|bank|counter|ycsb|tpcc|txn|consistency  ARGS="--help"
  figures            Run the benchmarks of docs/performance.md, save their reports in bin/figures, and draw the
                     README's chart. Takes over an hour.  ARGS="etcd postgres"
  costs              Count the instructions, allocations, copied bytes, wake-ups, syncs and Raft entries of a get, a
                     put, a point SELECT, an insert and TPC-B.  ARGS="--help"

demo, sim, explore, models, fuzz, soak, sqllogictest, and the test and e2e targets end with a line
`result key=value ...`, and exit with a nonzero status on failure. e2e-apps, e2e-backup, e2e-compose, e2e-etcd,
e2e-kubernetes, e2e-replication and e2e-standby need micromamba. So do release, e2e-release, deny and lint-workflows.
With DIST=1, soak and the e2e targets use the programs of dist.
With FLOTILLA_RAFTSTORE_THREADS=4, every node that a target starts outside a container has four raftstore threads.
endef

help:
	@$(info $(HELP)):

# Links the programs $(2) from Cargo's output folder $(1) into the folder $(3).
link = mkdir -p $(3) && ln -sf $(2:%=$(abspath $(CARGO_TARGET_DIR))/$(1)/%) $(3)/

demo: dev
	@bin/dev/flotilla demo --nodes $(NODES)

# Only dist selects packages. Without --workspace, Cargo enables fewer features, and compiles many crates a second time.
dev: libraries
	cargo build --workspace --bin flotilla
	@$(call link,debug,flotilla,bin/dev)

# Tests of real clusters mostly wait for timers, so even a small machine runs four at a time.
test test-quick test-scenarios: export RUST_TEST_THREADS ?= $(shell cores=$$(nproc); echo $$((cores > 4 ? cores : 4)))

# `cargo test` also builds the programs.
test: libraries
	scripts/run-tests
	@$(call link,debug,flotilla flotilla-bench,bin/dev)
	@$(foreach tests,isolation/test_known differential/test_known soak/test_checks,testing/e2e/run $(tests) &&) true
	@FLOTILLA_BIN_DIR=bin/dev testing/e2e/run getting_started
	@FLOTILLA_BIN_DIR=bin/dev testing/e2e/run upgrade/fixtures
	@FLOTILLA_BIN_DIR=bin/dev testing/e2e/run load --kills 3 --records 6000 --acknowledged 6000

test-quick: libraries
	scripts/run-tests --quick

# Adversity runs alone. Its starved node, which is not optimised either, would otherwise get almost no CPU time.
test-scenarios: libraries
	cargo test --workspace --no-run
	cargo test --workspace --test versus -- --ignored --skip adversity
	cargo test --workspace --test versus -- --ignored adversity
	@echo result failed=0

# The workspace enables all features of the SDK, so the SDK is checked again as applications build it.
lint: libraries
	scripts/check-api
	deploy/release/version
	cargo fmt --all --check
	cargo fmt --manifest-path testing/fuzz/Cargo.toml --check
	cargo fmt --manifest-path testing/models/Cargo.toml --check
	cargo clippy --workspace --all-targets -- -D warnings
	cargo clippy --package flotilla-client -- -D warnings
	cargo test --workspace --test lints

lint-workflows: packages
	@$(call with_tools,$(WORKFLOW_LINTERS)) actionlint .github/workflows/*.yml

deny: packages
	@$(call with_tools,$(CARGO_DENY)) cargo deny --locked check $(CHECKS)

verify:
	@scripts/verify $(ARGS)

api-baseline:
	@scripts/check-api --update

docs: packages
	@$(call with_tools,$(DOCS_TOOLS)) scripts/build-docs

shell: libraries
	@env -u MAKEFLAGS -u MAKELEVEL "$${SHELL:-sh}"

ifdef DIST
build: dist-binaries
else
build: libraries
	cargo build --release --workspace --bin flotilla --bin flotilla-bench
	@$(call link,release,flotilla flotilla-bench,bin)
endif

dist: dist-binaries
	@deploy/debian/build $(DIST_DIR) bin

# Without these two variables, Cargo compiles RocksDB and jemalloc from source and links them statically.
# With --workspace, the simulator would enable the feature that can turn safety rules off.
dist-binaries: packages
	env -u ROCKSDB_LIB_DIR -u JEMALLOC_OVERRIDE FLOTILLA_KEEP_RELOCATIONS=1 \
		cargo build --profile dist --package=flotilla-node --package=flotilla-bench
ifneq ($(BOLT),no)
	scripts/lay-out $(CARGO_TARGET_DIR)/dist/flotilla $(DIST_DIR)
	@ln -f $(CARGO_TARGET_DIR)/dist/flotilla-bench $(DIST_DIR)/
endif
	@$(call link,$(DIST_FOLDER),flotilla flotilla-bench,bin)

wheel: packages
	@scripts/build-wheel bin

# The packages are compiled with other features than the workspace, so they get a target folder that is then deleted.
crates: packages
	target=$$(mktemp -d) && trap 'rm -rf "$$target"' EXIT && cargo package --locked --allow-dirty \
		--target-dir "$$target" $(addprefix --package flotilla-,types proto security client)

release: dist-binaries
	@rm -rf bin/release
	@$(call with_tools,$(HELM)) deploy/release/build $(DIST_DIR) bin/release

image: dist-binaries
	@deploy/docker/build $(DIST_DIR) $(IMAGE) $(BASE)

sim: libraries
	cargo build --release --workspace --bin flotilla-sim
	@scripts/sim-injected-bug $(CARGO_TARGET_DIR)/release/flotilla-sim
	@$(CARGO_TARGET_DIR)/release/flotilla-sim --seeds $(SEEDS) $(ARGS)

sim-scale-out: libraries
	cargo build --release --workspace --bin flotilla-sim
	@$(CARGO_TARGET_DIR)/release/flotilla-sim --scale-out $(STORES)

explore: libraries
	cargo build --release --workspace --bin flotilla-explore
	@$(CARGO_TARGET_DIR)/release/flotilla-explore $(ARGS)

models: packages
	@cargo run --quiet --release --locked --manifest-path testing/models/Cargo.toml -- $(ARGS)

fuzz: libraries
	@scripts/fuzz $(SECONDS) $(TARGET)

random-sql: libraries
	SQL_FIRST_SEED=$(FIRST_SEED) SQL_SEEDS=$(SEEDS) cargo test --workspace --tests -- --nocapture \
		fuzz::tests::random functions::tests::random sql::random

# Each scenario describes itself with --help.
e2e: build
ifdef SCENARIO
	@testing/e2e/run $(SCENARIO) $(ARGS)
else
	@testing/e2e/run load $(ARGS)
	@testing/e2e/run bank $(ARGS)
	@testing/e2e/run histories $(ARGS)
endif

e2e-placement: build
	@testing/e2e/run placement/balance $(ARGS)

e2e-lifecycle: build
	@testing/e2e/run placement/lifecycle $(ARGS)

e2e-merges: build
	@testing/e2e/run placement/merges $(ARGS)

e2e-follow-load: build
	@testing/e2e/run placement/follow_load $(ARGS)

e2e-regions: build
	@testing/e2e/run regions/faults $(ARGS)

e2e-tutorial: build
	@testing/e2e/run regions/tutorial $(ARGS)

soak: build
	@testing/e2e/run soak/test_checks
	@testing/e2e/run soak/main --minutes $(MINUTES) $(ARGS)

e2e-upgrade: $(if $(OLD),build)
	$(if $(OLD),,$(error name the older build: OLD=folder with the program flotilla, or OLD=git revision))
	@testing/e2e/run upgrade/rolling $(OLD) $(ARGS)

e2e-gray: build
	@testing/e2e/run gray/$(or $(SCENARIO),all) $(ARGS)

e2e-recover: build
	@testing/e2e/run recover $(ARGS)

e2e-coordination: build
	@testing/e2e/run coordination/faults $(ARGS)

e2e-python: build wheel
	@testing/e2e/run python/all $(ARGS)

e2e-abuse: build
	@testing/e2e/run abuse/attacks $(ARGS)

e2e-console: build
	@testing/e2e/run console/pages $(ARGS)

e2e-incidents: build
	@testing/e2e/run incidents $(ARGS)

e2e-backup: build
	@testing/e2e/run backup $(ARGS)

e2e-standby: build
	@testing/e2e/run standby$(SCENARIO:%=_%) $(ARGS)

sim-standby: libraries
	@STANDBY_SEEDS=$(SEEDS) STANDBY_FIRST_SEED=$(FIRST_SEED) cargo test --workspace --test sim --quiet -- --nocapture \
		backup::continuous::random

e2e-replication: build
	@testing/e2e/run replication/$(or $(SCENARIO),all) $(ARGS)

sim-replication: libraries
	@REPLICATION_SEEDS=$(SEEDS) REPLICATION_FIRST_SEED=$(FIRST_SEED) cargo test --workspace --test sim --quiet -- \
		--nocapture replication::random

e2e-sql: build
ifdef SCENARIO
	@testing/e2e/run sql/$(SCENARIO) $(ARGS)
else
	@testing/e2e/run sql/clients $(ARGS)
	@testing/e2e/run sql/faults $(ARGS)
	@testing/e2e/run sql/space $(ARGS)
	@testing/e2e/run sql/tables $(ARGS)
endif

e2e-apps: build
	@$(foreach scenario,$(or $(SCENARIO),all compliance django_suite),testing/e2e/run apps/$(scenario) $(ARGS) &&) true

e2e-etcd: build
	@testing/e2e/run etcd/$(or $(SCENARIO),all) $(ARGS)

e2e-large: build
	@testing/e2e/run large/checks $(ARGS)

e2e-differential: build
	@testing/e2e/run differential/compare $(ARGS)

e2e-isolation: build
	@$(foreach scenario,$(or $(SCENARIO),$(if $(ARGS),,commit_conditions) compare),\
		testing/e2e/run isolation/$(scenario) $(ARGS) &&) true

sqllogictest: build
	@testing/e2e/run sql/logictest $(CORPUS) $(ARGS)

e2e-monitoring: build
	@testing/e2e/run deploy/monitoring $(ARGS)

# These run the programs in containers, which do not have this machine's RocksDB.
e2e-compose e2e-systemd: e2e-%: dist-binaries
	@FLOTILLA_BIN_DIR=$(DIST_DIR) testing/e2e/run deploy/$* $(ARGS)

e2e-release: release
	@testing/e2e/run deploy/release $(ARGS)

e2e-kubernetes: dist-binaries
	@$(foreach scenario,$(or $(SCENARIO),zones regions),\
		FLOTILLA_BIN_DIR=$(DIST_DIR) testing/e2e/run deploy/kubernetes_$(scenario) $(ARGS) &&) true

# Reports name the commit that they measured. It is passed at run time, so that a new commit does not force a rebuild.
bench figures: export FLOTILLA_REVISION = $(shell git describe --always --dirty 2>/dev/null)
bench: dist-binaries
	@$(if $(filter versus-etcd-api,$(SCENARIO)),etcd=$$(scripts/install-etcd) && PATH="$$etcd:$$PATH") \
		$(DIST_DIR)/flotilla-bench $(or $(subst versus-,versus ,$(SCENARIO)),--help) $(ARGS)

figures: dist-binaries
	@scripts/figures $(DIST_DIR) $(ARGS)

costs: build
	@testing/e2e/run costs/count $(ARGS)

libraries: packages
	@scripts/install-rocksdb $(ROCKSDB_VERSION) $(ROCKSDB_PREFIX)
	@install --compare -D --mode=644 "$$(cc -print-file-name=libjemalloc_pic.a)" $(JEMALLOC_OVERRIDE)

# What testing/e2e/deploy/engine.py needs to run a Docker engine and to build images without a registry.
ENGINE_PACKAGES := docker.io iptables iproute2 mmdebstrap debian-archive-keyring
# What testing/e2e/deploy/kube.py needs besides. Later releases of Kubernetes reject cgroup v1 by default.
KUBERNETES_PACKAGES := containerd runc containernetworking-plugins catatonit conntrack openssl \
	conda:kubernetes-server=1.34 conda:kubernetes-client=1.34 conda:$(HELM) conda:etcd conda:coredns

# What testing/e2e/apps needs, besides the Python and npm packages that it installs itself.
APP_PACKAGES := postgresql pgbouncer prometheus-postgres-exporter conda:gitea=1.25 conda:nodejs=26

# What each scenario of testing/e2e/etcd needs. They install etcd and Patroni themselves.
ETCD_PACKAGES_kubernetes := openssl conda:kubernetes-server=1.34
ETCD_PACKAGES_patroni := postgresql
ETCD_PACKAGES := $(foreach scenario,$(or $(filter-out all,$(SCENARIO)),kubernetes patroni),$(ETCD_PACKAGES_$(scenario)))

# Make runs this target once per invocation, so it looks at all goals to find the extra packages that they need.
packages:
	@scripts/install-packages \
		$(if $(filter e2e-kubernetes,$(MAKECMDGOALS)),$(ENGINE_PACKAGES) $(KUBERNETES_PACKAGES)) \
		$(if $(filter test test-scenarios versus-etcd,$(MAKECMDGOALS) $(SCENARIO)),etcd-server) \
		$(if $(filter e2e-sql e2e-isolation sqllogictest versus-postgres-large,$(MAKECMDGOALS) $(SCENARIO)),postgresql) \
		$(if $(filter e2e-differential soak,$(MAKECMDGOALS)),postgresql) \
		$(if $(filter test-scenarios versus-postgres figures,$(MAKECMDGOALS) $(SCENARIO)),postgresql sysbench) \
		$(if $(filter e2e-apps,$(MAKECMDGOALS)),$(APP_PACKAGES)) \
		$(if $(filter e2e-etcd,$(MAKECMDGOALS)),$(ETCD_PACKAGES)) \
		$(if $(filter e2e-console,$(MAKECMDGOALS)),chromium fonts-liberation) \
		$(if $(filter e2e-backup e2e-standby,$(MAKECMDGOALS)),conda:seaweedfs=4.18 conda:nodejs=26 postgresql) \
		$(if $(filter e2e-replication,$(MAKECMDGOALS)),postgresql default-jdk-headless conda:gitea=1.25) \
		$(if $(filter e2e-monitoring,$(MAKECMDGOALS)),prometheus) \
		$(if $(filter dist e2e-systemd,$(MAKECMDGOALS)),dpkg-dev) \
		$(if $(filter release e2e-release,$(MAKECMDGOALS)),dpkg-dev conda:$(HELM)) \
		$(if $(filter e2e-release,$(MAKECMDGOALS)),iproute2 mmdebstrap debian-archive-keyring) \
		$(if $(filter docs,$(MAKECMDGOALS)),$(DOCS_TOOLS:%=conda:%)) \
		$(if $(filter deny,$(MAKECMDGOALS)),conda:$(CARGO_DENY)) \
		$(if $(filter lint-workflows,$(MAKECMDGOALS)),$(WORKFLOW_LINTERS:%=conda:%)) \
		$(if $(filter e2e-compose e2e-systemd,$(MAKECMDGOALS)),$(ENGINE_PACKAGES)) \
		$(if $(filter e2e-compose,$(MAKECMDGOALS)),conda:docker-compose) \
		$(if $(filter costs,$(MAKECMDGOALS)),valgrind)
