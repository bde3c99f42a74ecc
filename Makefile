PYTHON ?= $(shell command -v python$$(cat .python-version) || echo python3)
BIN := .venv/bin
MINUTES := 30
EXPERIMENTS := econtrol dfedsam grokfast
SEEDS :=
SEED := 1
COUNT := 3000
WORKERS := 2
# Some tests take seconds and most milliseconds: a worker that is done takes over from the others.
PYTEST := $(BIN)/pytest --numprocesses $(WORKERS) --dist worksteal --durations 15
MAIN := not integration and not gpu and not slow

# Small models on few cores: more threads per process spin against each other, 5 to 100 times slower.
export OMP_NUM_THREADS := 1
# Where it is set, each of the many processes compiles all packages anew, which takes longer than most tests.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: demo demo-sites reproduce docs test test-all test-gpu test-integration test-main test-ray test-slow costly-tests fuzz chaos lint clean

.venv: .venv/installed

$(BIN)/pip:
	$(PYTHON) -m venv .venv

# The package and its runtime dependencies.
.venv/runtime: pyproject.toml | $(BIN)/pip
	$(BIN)/python -m pip install --no-compile --editable .
	touch $@

# The same, and the development tools.
.venv/installed: pyproject.toml | $(BIN)/pip
	$(BIN)/python -m pip install --no-compile --editable '.[dev]'
	touch $@ .venv/runtime

# The same, and the tools that build the documentation.
.venv/documented: .venv/installed
	$(BIN)/python -m pip install --quiet --no-compile --editable '.[docs]'
	touch $@

demo: .venv/runtime
	$(BIN)/lightning-fed fit --config configs/quickstart.yaml

# Three sites train on their own tables, through a hub if nats-server is installed.
demo-sites: .venv/runtime
	$(BIN)/python -c 'import cryptography, nats' 2>/dev/null || $(BIN)/python -m pip install --no-compile --editable '.[hub]'
	$(BIN)/python examples/sites/table_demo.py

# The experiments of the headline methods that take minutes. It resumes if interrupted.
reproduce: .venv/runtime
	$(BIN)/python -c 'import mlxtend' 2>/dev/null || $(BIN)/python -m pip install --no-compile --editable '.[mnist]'
	$(BIN)/python -m benchmarks.papers.reproduce $(EXPERIMENTS) $(if $(SEEDS),--seeds $(SEEDS))

# Every page is read anew, or a warning would be none the second time.
docs: .venv/documented
	$(BIN)/sphinx-build --quiet --fresh-env --fail-on-warning --conf-dir docs . build/site
	@echo "site: build/site/docs/index.html"

lint: .venv/installed
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports

# Together, since the linters use one core.
test: .venv/installed
	$(MAKE) --no-print-directory --jobs 2 lint test-main

test-main: .venv/installed
	$(PYTEST) -m "$(MAIN)"

# Measures which unmarked tests are too costly for `make test`. Use idle cores.
costly-tests: .venv/installed
	$(PYTEST) -m "$(MAIN)" --record-costly

test-integration: .venv/installed
	$(PYTEST) -m "integration and not gpu and not slow"

# Soak tests, training to convergence, and the cases that CI leaves out of large grids: the only tier that it skips.
test-slow: .venv/installed
	$(PYTEST) -m "slow and not gpu"
	PYTHONPATH=tests $(PYTEST) -p gpu.plugin -m "slow and gpu"

test-all: test test-integration test-gpu test-slow

# On the GPUs of this machine, or else on emulated ones (needs g++ and a CUDA build of torch). A skipped test fails.
test-gpu: .venv/installed
	PYTHONPATH=tests $(PYTEST) -p gpu.plugin -m "gpu and not slow"

# Apart from the others, which skip it without Ray: 250 MB for one page.
test-ray: .venv/installed
	$(BIN)/python -m pip install --no-compile --editable '.[ray]'
	$(BIN)/pytest tests/distributed/test_ray.py

# Generated programs. It resumes if interrupted; delete build/fuzz to check a seed again.
fuzz: .venv/installed
	$(BIN)/python -m tests.generated --seed $(SEED) --count $(COUNT) --workers $(WORKERS)

chaos: .venv/installed
	$(BIN)/python -m benchmarks.fault_tolerance.chaos loop --minutes $(MINUTES)

clean:
	rm -rf build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
