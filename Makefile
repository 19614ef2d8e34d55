# Every verb of the project. `make help` lists them; CI runs `make verify`.
#
# All verbs build with the same profile and features, so that nothing is compiled twice
# (docs/decisions/building.md). Nothing here may pass --release or --features to cargo; packaging/dist does.

SHELL := /bin/bash
.DEFAULT_GOAL := help
# Where rustup puts cargo, for a shell that was opened before it did.
export PATH := $(HOME)/.cargo/bin:$(PATH)

TARGET := $(or $(CARGO_TARGET_DIR),target)
SKERRY := $(TARGET)/debug/skerry
# Programs are linked against the library beside them (.ci/rocksdb); .cargo/config.toml knows the usual place.
ifdef CARGO_TARGET_DIR
export ROCKSDB_LIB_DIR := $(shell realpath -m "$$CARGO_TARGET_DIR")/debug
endif
# Fewer jobs than cores only where memory is short; empty otherwise.
JOBS = $(shell .ci/setup --jobs)
ARGS ?=
SEEDS ?=
SEED ?=

# Verbs for users of Skerry; the others are for its authors.
USED := run|test|dist
verbs = @grep -hE '^[a-z0-9-]+:.*\#\# ' $(MAKEFILE_LIST) | grep $(1) '^($(USED)):' \
  | awk -F ':.*\#\# ' '{printf "  make %-8s %s\n", $$1, $$2}'

help: ## Show this list
	@echo "To use Skerry (then see target/debug/skerry --help):"
	$(call verbs,-E)
	@echo "To work on it:"
	$(call verbs,-vE)

setup: ## Check what a build needs and install what is missing (silent when all is there)
	@.ci/setup

program: setup
	@cargo build --locked --workspace --bin skerry $(JOBS)

# Everything that tests start: they find it beside themselves.
programs: program
	@cargo build --locked --workspace --bins --examples $(JOBS)

build: setup ## Compile everything: program, tests, benches
	@cargo build --locked --workspace --all-targets $(JOBS)

run: program ## Run a whole cluster on this machine; data in ./data, or ARGS="--ephemeral"
	@exec "$(SKERRY)" playground $(if $(DATA),--data-dir "$(DATA)") $(ARGS)

test: programs ## Run every test, or with FILTER=name those that match
	@.ci/setup --browser
	@cargo test --locked --workspace $(JOBS) $(if $(FILTER),-- $(FILTER))

labs: programs ## Run the TinyKV labs by their names
	@cargo test --locked --workspace $(JOBS) --test labs

sim: programs ## Run seeds of the simulator (SEEDS=500), or replay one with its story (SEED=7)
	@SEEDS=$(SEEDS) SEED=$(SEED) cargo test --locked --workspace $(JOBS) --test simulation -- --nocapture

chaos: programs ## Kill stores of a real cluster again and again while clients work (CHAOS_SECONDS=600)
	@CHAOS_SECONDS=$(or $(CHAOS_SECONDS),600) tests/chaos.sh

placement: programs ## Kill, fill and empty stores of four, and the scheduler, at full size (RESULTS=1 keeps the counts)
	@RESULTS=$(RESULTS) FILTER=$(FILTER) tests/placement.sh

drills: programs ## A scheduler that stays dead, disks that hang, stores that were away: at full size (FILTER=disks)
	@DRILLS=1 cargo test --locked --workspace $(JOBS) --test drills -- --nocapture --test-threads=1 $(FILTER)

soak: programs ## Real clients in a storm, ten rounds; keeps the counts (SOAK_ROUNDS=10 SOAK_SECONDS=60)
	@SOAK_ROUNDS=$(or $(SOAK_ROUNDS),10) SOAK_SECONDS=$(or $(SOAK_SECONDS),60) tests/soak.sh

lint: setup ## Formatting and clippy, without changing anything
	@cargo fmt --all --check
	@cargo clippy --locked --workspace --all-targets $(JOBS) -- -D warnings

planted: programs ## Plant each known bug and say which seed of the simulator finds it (SEEDS=200 PLANTED=SkipFsync)
	@PLANTED_SEEDS=$(or $(SEEDS),200) cargo test --locked --workspace $(JOBS) --test simulation -- --nocapture planted

dist: setup ## Make what others download, in dist/: archive, .deb, image; compiles for release (packaging/README.md)
	@packaging/dist

fmt: setup ## Format the code
	@cargo fmt --all

golden: programs ## Record golden files anew; review the diff like code
	@UPDATE_GOLDENFILES=1 cargo test --locked --workspace $(JOBS)

bench: programs ## Run the benchmarks beside their references and print a table
	@cargo bench --locked --workspace --profile dev $(JOBS) --bench '*' -- $(ARGS)

bench-smoke: setup ## Run every benchmark of a hot part once, unmeasured: seconds
	@cargo bench --locked --workspace --profile dev $(JOBS) --bench parts -- --test

bench-compare: programs ## A release build beside etcd and Redis, with what an event costs; needs a quiet machine
	@benches/etcd.sh "$(TARGET)/etcd"
	@program=$$(packaging/dist --program) && PATH="$(abspath $(TARGET))/etcd:$$PATH" \
	  $(TARGET)/debug/bench-compare run --program "$$program" $(ARGS)

bench-growth: setup ## How the costs of a release build grow with regions, data, lists and histories: 20 minutes, 25 GB
	@program=$$(packaging/dist --program) && benches/growth.sh "$$program" $(ARGS)

bench-page: programs ## Make the tables and pictures of docs/benchmarks.md of the newest results
	@$(TARGET)/debug/bench-compare page

bench-store: programs ## Puts through three replicas in one process, beside what the disk does without us
	@cargo bench --locked --workspace --profile dev $(JOBS) --bench store -- $(ARGS)

bench-txn: programs ## Transactions beside raw puts of the same size, reads beside RocksDB's
	@cargo bench --locked --workspace --profile dev $(JOBS) --bench txn -- $(ARGS)

bench-rounds: programs ## What a put costs three stores in processor time, alone, over 1, 64 and 1,000 regions
	@cargo bench --locked --workspace --profile dev $(JOBS) --bench rounds -- $(ARGS)

bench-regions: programs ## What thousands of idle regions cost: start, CPU, memory
	@cargo bench --locked --workspace --profile dev $(JOBS) --bench regions -- $(ARGS)

bench-scheduler: programs ## Heartbeats of 100,000 regions, and timestamps, in one scheduler
	@cargo bench --locked --workspace --profile dev $(JOBS) --bench scheduler -- $(ARGS)

bench-browser: programs ## What an update of the scheduler's page costs a browser, with 10,000 and 100,000 regions
	@.ci/setup --browser
	@for count in 10000 100000; do \
	  REGIONS=$$count cargo test --locked --workspace $(JOBS) --test processes -- --nocapture page::scale || exit; done

pictures: programs ## Take the pictures of docs/tour.md anew, from the real page
	@.ci/setup --browser
	@PICTURES=1 cargo test --locked --workspace $(JOBS) --test processes -- page::tour

memory: program ## Print the resident memory of an idle playground
	@SKERRY=$(SKERRY) benches/idle_memory.sh

verify: ## What CI runs: lint, tests, benchmarks once, and the check that no dependency was compiled twice
	@$(MAKE) --no-print-directory lint
	@$(MAKE) --no-print-directory test
	@$(MAKE) --no-print-directory bench-smoke
	@.ci/setup --compiled-once

.PHONY: help setup program programs build run test labs sim chaos placement drills soak planted lint dist fmt golden bench bench-smoke bench-compare bench-growth bench-page bench-store bench-txn bench-rounds bench-regions bench-scheduler bench-browser pictures memory verify
