# make demo     runs a whole cluster in one process, with one volume exported over NBD, until Ctrl-C
# make check    does the same, but writes, reads back, verifies and stops
# make test     checks formatting and lints and runs all tests; as root it installs the tools that they use
# make deb      builds a Debian package, and one with the plugin for Proxmox VE
# make build && sudo make install
#               installs binaries, systemd units and example configuration; DESTDIR= and PREFIX= as usual
CARGO ?= cargo
# These tests start real processes.
PROCESS_TESTS = -p spline-conformance -p spline-fault -p spline-e2e
# These run only in make soak.
LONG_TESTS = --test a_day --test disks_come_and_go --test libvirt
# For make soak: rounds of each fault test, the duration of each random schedule of faults, and the number of power cuts.
ROUNDS ?= 30
SOAK_SECONDS ?= 1800
CUTS ?= 10000
# For make upgrade: the last released commit, and the directory of its binaries.
RELEASED ?= 3d88c48
RELEASED_DIR ?= $${CARGO_TARGET_DIR:-target}/released/$(RELEASED)
# For make fuzz: cases of each property test, and the duration of each fuzz target.
CASES ?= 20000
FUZZ_SECONDS ?= 600
FUZZ_TOOLCHAIN ?= nightly
FUZZ_TARGETS = nbd link ring wire wal virtqueue vhost_user inflight
# Programs that tests use, each with its Debian package.
TOOLS = nbdinfo:libnbd-bin nbdcopy:libnbd-bin qemu-img:qemu-utils qemu-io:qemu-utils fio:fio nbdkit:nbdkit \
	qemu-system-x86_64:qemu-system-x86 qemu-storage-daemon:qemu-system-common \
	mmdebstrap:mmdebstrap depmod:kmod mkfs.ext4:e2fsprogs python3:python3 systemd-nspawn:systemd-container \
	prometheus:prometheus promtool:prometheus tmux:tmux ip:iproute2 json_xs:libjson-xs-perl nbd-client:nbd-client openssl:openssl
# The S3 server of the tests has no Debian package. It is built once; later versions need a newer Rust.
S3S_FS = s3s-fs --version 0.14.1 --features binary
TOOLS_DIR := $(abspath $(or $(CARGO_TARGET_DIR),target))/tools
export PATH := $(PATH):$(TOOLS_DIR)/bin

DESTDIR ?=
PREFIX ?= /usr
# The binaries to install.
BIN_DIR ?= $${CARGO_TARGET_DIR:-target}/release
BINARIES = spline spline-mds spline-chunkserver spline-gateway spline-nebd spline-worker spline-nbds
# Those that the last released commit has.
RELEASED_BINARIES = $(filter-out spline-worker spline-nbds,$(BINARIES))
UNITS = spline-gateway.socket spline-gateway.service spline-nebd@.service spline-nbd@.service spline-nbdtab.service spline-nbd-shutdown.service \
	spline-export@.service spline-chunkserver@.service spline-mds.service spline-worker.service spline-nbds.socket spline-nbds@.service spline.target
# Relative to /etc/spline. An installation never overwrites them, and `make uninstall` keeps them. So it is with worker.toml,
# which only root may read.
CONFIGS = gateway.toml mds.toml chunkserver/disk0.toml.example nebd/guest0.toml.example
# Where `make deb` puts the package.
DEB_DIR ?= $${CARGO_TARGET_DIR:-target}/debian

.PHONY: demo check test bench soak released upgrade broken fuzz fuzz-tools fmt tools cargo build paths install uninstall deb

demo: cargo
	$(CARGO) build --release --locked -p spline -p spline-nebd
	exec "$${CARGO_TARGET_DIR:-target}/release/spline" dev $(DEV)

check:
	$(MAKE) demo DEV=--check

test: cargo tools
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets --locked -- -D warnings
	$(CARGO) clippy --workspace $(LONG_TESTS) --locked -- -D warnings
	CARGO=$(CARGO) tests/run
	$(CARGO) test --workspace --doc --locked

# Runs the power cuts and the tests with real processes on optimised binaries, with more rounds and larger images. Random tests
# print their seed; SPLINE_SEED=... repeats it.
soak: cargo tools upgrade
	@command -v weed >/dev/null || { echo "make soak needs SeaweedFS: micromamba create -p DIR -c conda-forge seaweedfs, and add DIR/bin to PATH"; exit 1; }
	$(CARGO) build --release --workspace --bins --locked
	SPLINE_ROUNDS=$(ROUNDS) SPLINE_CUTS=$(CUTS) RUST_TEST_THREADS=1 $(CARGO) test --release --locked --workspace --test store -- --nocapture
	SPLINE_RELEASED_DIR="$$(realpath "$(RELEASED_DIR)")" SPLINE_ROUNDS=$(ROUNDS) SPLINE_SOAK_SECONDS=$(SOAK_SECONDS) RUST_TEST_THREADS=1 $(CARGO) test --release --locked $(PROCESS_TESTS)
	SPLINE_SOAK_SECONDS=$(SOAK_SECONDS) RUST_TEST_THREADS=1 $(CARGO) test --release --locked $(PROCESS_TESTS) $(LONG_TESTS)
	SPLINE_ROUNDS=$(ROUNDS) $(CARGO) test --release --locked -p spline-backup -p spline-mds -p spline-chunkserver --lib
	SPLINE_ROUNDS=$(ROUNDS) SPLINE_S3_SERVER=seaweedfs RUST_TEST_THREADS=1 $(CARGO) test --release --locked $(PROCESS_TESTS) --test snapshots s3::

# Builds the last released commit, unless its binaries are there. Needs the history of git.
released: cargo
	@set -e; dir="$(RELEASED_DIR)"; missing=""; \
	for name in $(RELEASED_BINARIES); do test -x "$$dir/$$name" || missing=yes; done; [ -n "$$missing" ] || exit 0; \
	git cat-file -e "$(RELEASED)^{commit}" || { echo "commit $(RELEASED) is missing: git fetch --unshallow, or set RELEASED_DIR"; exit 1; }; \
	mkdir -p "$$dir/source"; git archive "$(RELEASED)" | tar -x -C "$$dir/source"; \
	$(CARGO) build --release --workspace --locked $(RELEASED_BINARIES:%=--bin %) --manifest-path "$$dir/source/Cargo.toml" --target-dir "$$dir/source/target"; \
	for name in $(RELEASED_BINARIES); do mv "$$dir/source/target/release/$$name" "$$dir"; done; rm -r "$$dir/source"

# Rehearses the rolling upgrade from the last release to this build, and the way back.
upgrade: released build
	"$${CARGO_TARGET_DIR:-target}/release/spline-upgrade" "$(RELEASED_DIR)"

# Breaks a copy of the store on purpose, and shows which tests notice. BREAKS=... names some of the breaks.
broken: cargo tools
	CARGO=$(CARGO) tests/broken-builds $(BREAKS)

bench: cargo tools
	$(CARGO) build --release --workspace --bins --locked
	"$${CARGO_TARGET_DIR:-target}/release/spline-bench" $(BENCH)

build: cargo
	$(CARGO) build --release --workspace --bins --locked

# Most shells do not expand ~ in NAME=~/path. Without this check, make would create a directory named ~.
paths:
	@for path in "DESTDIR=$(DESTDIR)" "PREFIX=$(PREFIX)" "BIN_DIR=$(BIN_DIR)" "DEB_DIR=$(DEB_DIR)"; do \
		case "$$path" in "DESTDIR=~"*|"PREFIX=~"*|"BIN_DIR=~"*|"DEB_DIR=~"*) \
			echo "$$path: the shell does not expand ~ here, write \$$HOME instead"; exit 1;; \
		esac; \
	done

# Builds nothing, so that root needs no compiler. Each binary is replaced by a rename, so that running processes keep the old one.
# Starts and restarts nothing. Prints the next steps, unless DESTDIR is set.
install: paths
	@for name in $(BINARIES); do test -x "$(BIN_DIR)/$$name" || { echo "no $(BIN_DIR)/$$name: run make build first"; exit 1; }; done
	install -d "$(DESTDIR)$(PREFIX)/bin" "$(DESTDIR)$(PREFIX)/lib/systemd/system" "$(DESTDIR)$(PREFIX)/lib/sysusers.d" \
		"$(DESTDIR)$(PREFIX)/lib/tmpfiles.d" "$(DESTDIR)$(PREFIX)/share/doc/spline" "$(DESTDIR)/etc/spline/chunkserver" "$(DESTDIR)/etc/spline/nebd"
	for name in $(BINARIES); do \
		install -m 755 "$(BIN_DIR)/$$name" "$(DESTDIR)$(PREFIX)/bin/.$$name.new" && \
			mv -f "$(DESTDIR)$(PREFIX)/bin/.$$name.new" "$(DESTDIR)$(PREFIX)/bin/$$name" || exit 1; \
	done
	for unit in $(UNITS); do \
		sed 's,/usr/,$(PREFIX)/,' systemd/$$unit >"$(DESTDIR)$(PREFIX)/lib/systemd/system/$$unit" || exit 1; \
	done
	install -m 644 systemd/sysusers.conf "$(DESTDIR)$(PREFIX)/lib/sysusers.d/spline.conf"
	install -m 644 systemd/tmpfiles.conf "$(DESTDIR)$(PREFIX)/lib/tmpfiles.d/spline.conf"
	install -D -m 644 systemd/60-spline.rules "$(DESTDIR)$(PREFIX)/lib/udev/rules.d/60-spline.rules"
	install -D -m 644 -t "$(DESTDIR)$(PREFIX)/share/spline/monitoring" monitoring/*
	install -D -m 755 -t "$(DESTDIR)$(PREFIX)/share/spline/libvirt" libvirt/hook
	install -m 644 docs/*.md "$(DESTDIR)$(PREFIX)/share/doc/spline"
	for name in $(CONFIGS); do \
		test -e "$(DESTDIR)/etc/spline/$$name" || install -m 644 systemd/config/$$name "$(DESTDIR)/etc/spline/$$name" || exit 1; \
	done
	test -e "$(DESTDIR)/etc/spline/worker.toml" || install -m 600 systemd/config/worker.toml "$(DESTDIR)/etc/spline"
	@test -n "$(DESTDIR)" || echo "installed; next: systemd-sysusers && systemd-tmpfiles --create && systemctl daemon-reload, then see docs/systemd.md"

# Keeps configuration, data and users.
uninstall: paths
	rm -f $(foreach name,$(BINARIES),"$(DESTDIR)$(PREFIX)/bin/$(name)") \
		$(foreach unit,$(UNITS),"$(DESTDIR)$(PREFIX)/lib/systemd/system/$(unit)") \
		"$(DESTDIR)$(PREFIX)/lib/sysusers.d/spline.conf" "$(DESTDIR)$(PREFIX)/lib/tmpfiles.d/spline.conf" \
		"$(DESTDIR)$(PREFIX)/lib/udev/rules.d/60-spline.rules"
	rm -rf "$(DESTDIR)$(PREFIX)/share/doc/spline" "$(DESTDIR)$(PREFIX)/share/spline"

# A Debian package of what `make install` installs.
deb: paths build
	@packaging/build-deb "$(BIN_DIR)" "$(DEB_DIR)"

# Fuzzes every parser of untrusted input. Each target of tests/fuzz runs under libFuzzer for FUZZ_SECONDS, starting with its seeds
# and the corpus of earlier runs. Then the property tests run with more cases than in make test. The first failure ends the run; its
# input is kept in tests/fuzz/artifacts.
fuzz: cargo fuzz-tools
	for target in $(FUZZ_TARGETS); do \
		mkdir -p tests/fuzz/corpus/$$target; \
		$(CARGO) +$(FUZZ_TOOLCHAIN) fuzz run --fuzz-dir tests/fuzz $$target tests/fuzz/corpus/$$target tests/fuzz/seeds/$$target -- \
			-max_total_time=$(FUZZ_SECONDS) -timeout=20 -print_final_stats=1 || exit 1; \
	done
	PROPTEST_CASES=$(CASES) $(CARGO) test --release --locked -p spline-link -p spline-wire -p spline-nebd -p spline-process

# libFuzzer needs a nightly compiler.
fuzz-tools:
	@$(CARGO) +$(FUZZ_TOOLCHAIN) --version >/dev/null 2>&1 || rustup toolchain install $(FUZZ_TOOLCHAIN) --profile minimal || \
		{ echo "fuzzing needs a nightly compiler: rustup toolchain install $(FUZZ_TOOLCHAIN)"; exit 1; }
	@$(CARGO) fuzz --version >/dev/null 2>&1 || $(CARGO) install --locked cargo-fuzz || \
		{ echo "fuzzing needs cargo-fuzz: cargo install --locked cargo-fuzz"; exit 1; }

fmt:
	$(CARGO) fmt --all

cargo:
	@command -v $(CARGO) >/dev/null || { echo "cargo is missing: install Rust from https://rustup.rs"; exit 1; }

# Installs the missing programs that tests use; without root it prints the command. It may need two rounds, because apt removes
# packages from other sources that conflict with the new ones.
tools:
	@command -v s3s-fs >/dev/null || CARGO_PROFILE_DEV_DEBUG=0 $(CARGO) install --locked --debug --root "$(TOOLS_DIR)" $(S3S_FS)
	@PATH=$$PATH:/usr/sbin:/sbin; for round in 1 2 3; do \
		hash -r; missing=""; \
		for tool in $(TOOLS); do command -v $${tool%%:*} >/dev/null || missing="$$missing $${tool##*:}"; done; \
		missing=$$(echo $$missing | tr ' ' '\n' | sort -u | tr '\n' ' '); \
		[ -n "$${missing% }" ] || exit 0; \
		[ "$$(id -u)" = 0 ] && [ $$round -lt 3 ] || { echo "tests need these packages: sudo apt-get install $$missing"; exit 1; }; \
		apt-get install -y --no-install-recommends $$missing || { apt-get update && apt-get install -y --no-install-recommends $$missing; } || exit 1; \
	done
