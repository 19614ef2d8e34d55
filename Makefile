# Every verb of the project. `make help` lists them; CI runs `make verify`.
# Plain cargo works too, and shares its build with these verbs (docs/decisions/building.md).

SHELL := /bin/bash
.DEFAULT_GOAL := help
# Where rustup puts cargo, for a shell that was opened before it did.
export PATH := $(HOME)/.cargo/bin:$(PATH)
# Behind .cargo/rustc, cargo would not notice the upgrade of a compiler that rustup does not manage.
export CARGO_CACHE_RUSTC_INFO := 0

TARGET := $(or $(CARGO_TARGET_DIR),target)
ABSOLUTE_TARGET := $(if $(filter /%,$(firstword $(TARGET))),,$(CURDIR)/)$(TARGET)
# For the crate raft-proto; .ci/setup fetches it.
ifeq ($(shell uname -sm),Darwin arm64)
export PROTOC ?= $(ABSOLUTE_TARGET)/tools/protoc
endif
# The test of one kind of seed, or of all kinds. A single seed is of the kind `raft`, unless KIND says otherwise.
SEED_TESTS = $(subst -,_,$(or $(KIND),$(if $(SEED),raft)))_seeds_hold

.PHONY: help run install test verify test-all nightly archive dist sim lab exercise course lint fmt golden bench site setup

help: ## Show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-8s %s\n", $$1, $$2}' Makefile

run: setup ## Run a whole cluster on this machine; data in ./data, or ARGS="--ephemeral"
	@cargo build --locked --bin skerry $(shell .ci/setup --jobs)
	@exec "$(TARGET)/debug/skerry" playground $(if $(DATA),--data-dir "$(DATA)") $(ARGS)

install: ## Compile a release binary and install it in ~/.cargo/bin, or in another bin (PREFIX=/usr/local)
	@.ci/setup --release
	@cargo install --locked --path kv/cli $(if $(PREFIX),--root "$(PREFIX)") $(shell .ci/setup --jobs)

test: setup ## Run the quick tests, which need only the compiler (FILTER=mvcc::)
	@tests/run test

verify: ## Run the gate of CI; installs a browser and other tools (PART=processes)
	@.ci/setup --verify
	@tests/run verify $(PART)

test-all: ## Run all but the nightly tests, or those of one subject (SUBJECT=backup)
	@.ci/setup --all
	@tests/run all $(SUBJECT)

nightly: ## Run what takes hours: planted bugs, new seeds, full drills, soak, fuzzers, audit (PART=planted)
	@.ci/setup --all
	@tests/run nightly $(PART)

archive: setup ## Build all tests into target/tests.tar.zst, for other machines to run
	@.ci/setup --only nextest
	@tests/run archive

sim: setup ## Run simulator seeds (SEEDS=500 KIND=swarm), or show one (SEED=7) or a bug (PLANTED=StaleLease)
	@tests/run sim $(SEED_TESTS)

lab: course ## Run and score the labs of a project (P=2b), or one lab (P=TestBasic2B)
	@"$(TARGET)/debug/course" lab "$(P)" "$(or $(COPY),.)" $(shell .ci/setup --jobs)

exercise: course ## Make a working copy in exercises/, in which you write a project's functions (P=2b)
	@"$(TARGET)/debug/course" exercise "$(P)"

course: setup
	@cargo build --locked --quiet --package skerry-course

lint: setup ## Check formatting, clippy, scripts, workflows and links, without changing anything
	@tests/run verify lint

fmt: setup ## Format the code
	@cargo fmt --all

golden: setup ## Record golden files anew; review the diff like code
	@UPDATE_GOLDENFILES=1 tests/run test
	@UPDATE_GOLDENFILES=1 cargo test --locked --package skerry-scheduler --lib -- --ignored scripts_of_placement

bench: setup ## Run the benchmarks beside their references, or one (WHAT=watch)
	@benches/run "$(WHAT)" $(ARGS)

site: ## Build the documents as a site with search, in target/site, and check its links
	@.ci/setup --only mdbook python3
	@.ci/check site

dist: ## Make what others download, in dist/: archive, .deb, image; compiles for release
	@.ci/setup --release
	@packaging/dist

setup: ## Check what a build needs and install what is missing (silent when all is there)
	@.ci/setup
