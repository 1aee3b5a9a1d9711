# Each target calls one tool. `make setup` runs first, and is quick when nothing is to be done.
SHELL := /bin/bash
PY := .venv/bin/python
.DEFAULT_GOAL := help

define HELP
Build
  setup         Create .venv and install the Debian packages
  build         Build the extension and the C++ tests
  extension     Build only the Python extension
  stand-in      Build the extension and the substitutes for a GPU
  cuda          Compile the CUDA kernels for every GPU architecture and check the code
  docs          Build the manual in build/site; a broken link is an error
  wheel         Build a wheel that serves every supported torch; needs micromamba
  clean         Remove everything that was built

Try
  demo          Train a small GPT through a kill, a freeze and a wrong model
  demo-wan      Train with six members on an emulated internet; needs root
  demo-miners   Convict four cheating miners and score the others; needs root
  demo-open     Run an open job through a cheater, a flood and a restart; needs root

Check
  test          Test each feature once
  test-all      Run all tests of CI; the network faults need root
  test-nightly  Run the further variants that CI leaves out
  suite         Run a long suite, such as NAME=chaos; without NAME, list them
  lint          Check format, style, types and layout, and run clang-tidy
  lint-new      The same, but check only the C++ lines that have changed
  format        Format the sources
  gpu-check     Test and measure this machine's GPUs, or with ARGS="--hosts A,B" two hosts

Measure
  bench         Compare collectives with Gloo
  benchmarks    Measure and write docs/benchmarks.md; needs root
  gpu-costs     Count the copies, synchronizations and pinned memory of a GPU training
  measure       Run another measurement, such as NAME=wan; without NAME, list them

ARGS="..." passes flags to the program of a target.
endef

.PHONY: help setup build extension stand-in cuda docs wheel clean demo demo-wan demo-miners \
  demo-open test test-all test-nightly suite lint lint-new format gpu-check bench benchmarks \
  gpu-costs measure

help:
	@:$(info $(HELP))

setup:
	@tools/setup.sh

build: setup
	@tools/build.sh release

extension: setup
	@tools/build.sh release papilio_C

stand-in: setup
	@tools/build.sh release papilio_C papilio_fake_device papilio_stand_in

cuda: setup
	@$(PY) tools/cuda_resources.py $(ARGS)

docs:
	@tools/docs.sh

# ARGS="--python 3.12" builds it for another version of Python than that of .venv.
wheel: setup
	@$(PY) tools/build_wheel.py $(ARGS)

# The environment (.venv) and the installer in build/tools stay.
clean:
	@if [ -d build ]; then find build -mindepth 1 -maxdepth 1 ! -name tools -exec rm -rf {} +; fi
	@rm -rf dist papilio/_C.so papilio/_keys.so papilio/_built.py *.egg-info .ruff_cache
	@find papilio tests tools examples -name __pycache__ -type d -prune -exec rm -rf {} +

demo: extension
	@$(PY) examples/demo.py $(ARGS)

demo-wan: extension
	@$(PY) bench/wan/demo.py $(ARGS)

demo-miners: extension
	@$(PY) bench/miners/demo.py $(ARGS)

demo-open: extension
	@$(PY) bench/open/demo.py $(ARGS)

test: build
	@$(PY) tools/run_tests.py --tier quick $(ARGS)

# TIER=rest leaves out what `make test` runs.
TIER := ci
test-all: build
	@$(PY) tools/run_tests.py --tier $(TIER) $(ARGS)

test-nightly: build
	@$(PY) tools/run_tests.py --tier nightly $(ARGS)
	@python3 tools/suites.py suite browser-tests

suite measure:
	@python3 tools/suites.py $@ $(NAME) $(ARGS)

lint: setup
	@tools/lint.sh

lint-new: setup
	@tools/lint.sh --new

format: setup
	@tools/lint.sh --fix

# Without a GPU, the exit status is 3, which make turns into 2.
gpu-check: extension
	@$(if $(filter --stand-in,$(ARGS)),$(MAKE) -s stand-in,true)
	@$(PY) tools/gpu_check.py $(ARGS)

bench: extension
	@$(PY) -m papilio.bench --interleave papilio,gloo --output-dir build/bench $(ARGS)
	@$(PY) -m papilio.bench --interleave papilio,gloo --mode streaming --block 50 -n 1000 \
	  -b 64 -e 64K -f 4 --output-dir build/bench/back-to-back $(ARGS)

benchmarks: extension
	@tools/peers.sh
	@$(PY) bench/benchmarks.py $(ARGS)

# Two hosts need root.
gpu-costs: stand-in
	@$(PY) tests/support/gpu_costs.py $(ARGS)
