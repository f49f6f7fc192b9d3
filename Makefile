# Kijabi: `make up` runs a cluster, `make test` proves it. Both install what is missing.
SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.PHONY: up down lab dist release-check check test test-all test-third-party test-dist test-vm prove fuzz lint bench microbench
.DEFAULT_GOAL := up

up: ## install what is missing, build, take the tour, start a cluster (KIJABI_DATA=DIRECTORY)
	@scripts/up.sh

down: ## delete the cluster that `make up` made, and name what stays
	@scripts/down.sh

lab: ## a cluster of four machines, each a network namespace on this one (LAB="--masters 3 --workers 2")
	@scripts/lab.sh up $(LAB)

dist: ## a static program as .deb, .tar.gz and container images, in dist/ (KIJABI_ARCH=arm64; KIJABI_PGO=1)
	@scripts/dist.sh
	@scripts/cluster-image.sh

release-check: ## builds and tests those files, and compares them with the last release: hours (STAGES="demo upgrade")
	@scripts/stages.sh release --complete $(STAGES)

check: ## lint, and the tests that need no root
	@scripts/stages.sh check --complete $(STAGES)

test: ## install what is missing, run unit tests, simulations and a few clusters
	@scripts/test.sh

test-all: ## the same with all end-to-end and cluster tests that can run here: an hour
	@scripts/stages.sh tests $(STAGES)

test-third-party: ## the tests beside programs that Debian lacks; one whose input is missing is skipped by name
	@scripts/stages.sh third-party $(STAGES)

test-dist: dist ## the demo from the .deb, from the archive and from `cargo install`
	@source scripts/env.sh && export KIJABI_DIST="$$PWD/dist" KIJABI_CARGO_ROOT="$$CARGO_TARGET_DIR/installed" && \
		cargo install --locked --path kijabi --root "$$KIJABI_CARGO_ROOT" && scripts/host-tests.sh test_installed.py

test-vm: ## what needs Debian's kernel and systemd (cgroup v2, AppArmor, NFS, SCTP), in an emulated machine
	@scripts/install.sh build
	@source scripts/env.sh && cargo build --release --locked -p kijabi && scripts/vm-tests.sh

prove: ## the store under faults, the model of a cluster's life, and all other long runs: hours (STAGES=--list)
	@scripts/stages.sh prove --complete $(STAGES)

fuzz: ## the parsers under libFuzzer, five minutes each (FUZZ="60 cel yaml" narrows it)
	@scripts/fuzz.sh $(FUZZ)

lint: ## formatting, clippy, docs, dependency policy; changes nothing
	@scripts/lint.sh

bench: ## the suite beside the peers it finds, with a report in target/bench (BENCH=store, BENCH="--peers DIR", BENCH=list)
	@scripts/bench.sh $(BENCH)

microbench: ## criterion benches of the store's parts
	@source scripts/env.sh && cargo bench -p kijabi-store-bench --bench micro
