# The entry points for building, running and testing Star. `make` alone lists them.

CARGO ?= cargo
BUILD := $(or $(CARGO_TARGET_DIR),target)
TARGET := $(BUILD)/release
# The directory whose files `make run` stores.
DIR ?= .
# The seeds of `make sim`, the last one not included; a number alone is so many.
SEEDS ?= 0..10000
# Where `make dist` puts the programs and the packages.
DIST_DIR ?= dist
# The tests of `make test-dist`, as an expression for `pytest -k`; all if empty.
DIST_TESTS ?=
# Where `make python` puts the wheel.
PYTHON_DIR ?= dist
# How long each measurement of `make bench` takes, in seconds.
SECONDS ?= 0.5

# What goes wrong in `make sim`: links, turnover (leaders change too), churn (servers crash and return too), loss (all copies go too) or
# kills (all servers are killed at once, and their stores stay).
MODE ?= churn
# How long `make chaos` breaks things, on each control plane.
MINUTES ?= 5
# The cells of `make damage`: parts of their names, such as 3/snapshot; one in so many of these; the seed; how many run at a time.
CELLS ?=
ONE_IN ?= 1
COLD_KEYS ?=
SEED ?= 1
JOBS ?= 4
# The program that `make measure-upgrade` replaces by this checkout's, and the number of objects.
OLD ?=
OBJECTS ?= 1000000
# How long `make fuzz` runs each target, in seconds, and which targets; all if empty.
FUZZ_SECONDS ?= 30
TARGETS ?=
# The parts of `make soak`, such as "sim damage/3"; all if empty. scripts/soak.sh describes SCALE, AGAIN and LIST.
PARTS ?=

.DEFAULT_GOAL := help
# Cargo builds in parallel by itself, and two targets at once would compete for the package manager and the profile.
.NOTPARALLEL:
.PHONY: help install build dist programs test-dist run quick test test-extended stress soak lint check python fmt redis objstore triton stop status bench profile sim chaos damage measure-upgrade fuzz sanitize clean tools built-tools

# Lists the targets with "##" and their descriptions, and then the names of those with "###".
help:
	@awk -F ':.* ## ' '/^[a-z-]+:.* ## / { printf "  make %-10s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@printf '\nFurther targets, which the Makefile describes:\n'
	@awk -F : '/^[a-z-]+:.* ### / { names = names " " $$1 } END { print " " names }' $(MAKEFILE_LIST)

install: ## Build only the program `star`, and install it into ~/.cargo/bin, or into PREFIX/bin
	scripts/need.sh cc
	$(CARGO) install --locked --force --path star/cli --target-dir $(BUILD) $(if $(PREFIX),--root "$(patsubst ~/%,$(HOME)/%,$(PREFIX))")

build: ## Build everything, optimized
	scripts/need.sh cc
	$(CARGO) build --release
	$(CARGO) build --release --package star-sim

programs: ### Build the fastest programs into DIST_DIR=dist, with a profile that it records first; compiles twice
	scripts/need.sh cc
	packaging/dist.sh build $(DIST_DIR)

dist: programs ## Build the fastest programs, the wheel, the archive, the Debian package, the image and the Helm chart
	scripts/python.sh wheel $(DIST_DIR) $(DIST_DIR)/star || [ $$? -eq 3 ] # Without a recent Python, there is no wheel.
	packaging/build.sh $(DIST_DIR) $(DIST_DIR)

test-dist: ### Install and run the packages in DIST_DIR=dist, as root; DIST_TESTS="not cargo" compiles nothing
	packaging/tests/run.sh $(DIST_DIR) -k '$(DIST_TESTS)'

run: ## Run a demo: store the files of DIR=. in five servers, kill and restart them, verify every object, and exit
	scripts/need.sh cc
	$(CARGO) build --profile demo --package star-cli --package star-demo
	@echo "note: this build is only partly optimized, so that it compiles sooner; 'make bench' measures Star's speed" >&2
	$(BUILD)/demo/star-demo $(DIR)

quick: ## Run only the Rust tests of `make test`
	scripts/need.sh cc
	scripts/test.sh quick

test: ## Run the basic tests, which need no root; installs cargo-nextest and Python packages into target/
	scripts/need.sh cc
	scripts/test.sh basic

test-extended: ### Run the other tests of .ci/run, as root; installs Redis, valgrind, Chromium, Prometheus and Triton
	scripts/need.sh cc
	scripts/test.sh extended

stress: ### Run the tests that your change adds or alters ROUNDS=20 times, beside busy processes; BASE=COMMIT or TESTS=NAME selects others
	scripts/need.sh cc
	scripts/stress.sh

soak: ### Run the long tests, or PARTS="rust docs sim chaos damage disks ageing fuzz sanitize s3 network together compare python dist"; resumes an interrupted run
	scripts/need.sh cc
	scripts/soak.sh $(PARTS)

check: lint test ### Run `make lint` and `make test`

lint: ## Check the format, lints, types and API docs
	CARGO="$(CARGO)" scripts/lint.sh

python: ## Build the Python package, a wheel, into PYTHON_DIR=dist
	scripts/need.sh cc
	scripts/python.sh wheel $(PYTHON_DIR)

fmt: ## Format all code
	$(CARGO) fmt --all

redis: tools ## Start a Redis server for the control plane (installs redis-server where it is missing)
	scripts/need.sh redis-server
	$(TARGET)/service_manager start redis

objstore: tools ## Start the Star servers of this machine; on Redis if that runs, see `make redis`
	$(TARGET)/service_manager start objstore

triton: tools ## Start Triton, which runs models (installs it where it is missing)
	@directory="$$($(TARGET)/service_manager triton-directory)" && \
		if [ -n "$$directory" ]; then \
			scripts/triton.sh "$$directory" || exit 1; \
			scripts/python.sh into "$$directory" \
				|| echo "Triton runs without the Python package of Star (see above): its models get data, and no keys" >&2; \
		fi
	$(TARGET)/service_manager start triton

stop: built-tools ## Stop the Star servers, Redis and Triton
	$(TARGET)/service_manager stop all

status: built-tools ## Show what runs, and whether it is healthy
	$(TARGET)/service_manager status all

bench: programs ## Build the fastest programs, and measure Star beside CRAQ, Raft, etcd, Redis, NATS and memcached (those whose Debian packages are installed)
	$(DIST_DIR)/star compare --servers 3,5 --craq-layouts single,nearest,tail,mesh --seconds $(SECONDS) --out bench-report

profile: ### Record the profile for `make dist` again
	scripts/need.sh cc
	packaging/dist.sh profile

sim: ### Run the simulator over SEEDS=0..10000 with MODE=churn and mixed flags on all cores; resumes an interrupted run
	$(CARGO) build --release --package star-sim --bin sim
	$(TARGET)/sim --seeds $(SEEDS) --mode $(MODE) --mixed --resume $(TARGET)/sim-$(MODE).json

chaos: ### Inject faults under load for MINUTES=5 on each control plane; check that no write is lost and no read is stale
	scripts/need.sh redis-server
	$(CARGO) build --release
	for control in embedded redis; do \
		echo "== control plane $$control"; \
		$(TARGET)/star chaos --seconds $$(($(MINUTES) * 60)) --control $$control || exit 1; \
	done

damage: ### Damage the files of real servers in every way of the damage matrix; CELLS=3/snapshot or ONE_IN=20 runs a part, COLD_KEYS=1 has keys on disk
	scripts/need.sh cc
	scripts/cargo-tool.sh cargo-nextest
	$(CARGO) build --release
	DAMAGE_CELLS=$(CELLS) DAMAGE_ONE_IN=$(ONE_IN) DAMAGE_SEED=$(SEED) DAMAGE_JOBS=$(JOBS) DAMAGE_COLD_KEYS=$(COLD_KEYS) \
		TEST_STAR_SECONDS=21500 TEST_STAR_PROGRAM=$(abspath $(TARGET))/star \
		PATH="$(abspath $(BUILD))/tools/bin:$$PATH" \
		cargo-nextest nextest run --workspace --test integration --run-ignored only --no-capture every_cell_of_the_matrix

fuzz: ### Fuzz each decoder for FUZZ_SECONDS=30; TARGETS="json journal" runs only those
	scripts/need.sh cc c++
	fuzz/run.sh $(FUZZ_SECONDS) $(TARGETS)

measure-upgrade: ### Upgrade three servers of the program OLD with OBJECTS=1000000 by a full stop, and print the pause of a client
	@[ -n "$(OLD)" ] || { echo "error: name the program to upgrade from: make measure-upgrade OLD=/usr/bin/star" >&2; exit 2; }
	scripts/need.sh cc
	$(CARGO) build --release
	scripts/python.sh install
	$(BUILD)/python-test/environment/bin/python lab/bench/measure-upgrade.py "$(OLD)" $(TARGET)/star --objects $(OBJECTS)

sanitize: ### Run the tests of the mapped store under the address sanitizer
	scripts/sanitize.sh address

clean: ## Stop the services, and delete the build output. The objects in .star stay
	if [ -x $(TARGET)/service_manager ]; then $(TARGET)/service_manager stop all; fi
	$(CARGO) clean

tools:
	@scripts/need.sh cc
	@$(CARGO) build --release --package star-cli --package star-service-manager

# What started the services can also stop them, without a compiler.
built-tools:
	@[ -x $(TARGET)/service_manager ] || $(MAKE) tools
