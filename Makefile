# Everything runs in .venv, which the first command makes. PYTHON must be 3.11 or newer.
PYTHON ?= python3
BIN := .venv/bin
# Processes share the tests by files; more than four would need more memory than they save time.
SHARED := -n logical --maxprocesses 4 --dist loadgroup --no-loadscope-reorder

.PHONY: compare test test-compat test-bounds test-lowest check docs tables elastic soak bench clean same-python

## Compare the methods on the bundled digits; figures and tables land in runs/compare.
compare: .venv/installed
	$(BIN)/asgrad compare

## Lint, types, import contracts, tests: what CI runs.
test: .venv/installed-for-tests
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/pytest $(SHARED)

check: test

## Check that programs and stored runs of the releases still work.
test-compat: .venv/installed-for-tests
	$(BIN)/pytest tests/compat -m compat

## The documentation as a site, in build/docs; a warning is an error.
docs: .venv/installed-for-tests
	$(BIN)/sphinx-build --fail-on-warning --keep-going --quiet docs build/docs
	@echo "build/docs/index.html"

## The tests with every index of every kernel looked at; after a change to kernels.
test-bounds: .venv/installed-for-tests
	NUMBA_BOUNDSCHECK=1 $(BIN)/pytest $(SHARED)

## The tests on the lowest versions of all that pyproject.toml asks for; a CI job of its own.
test-lowest: .venv-lowest/installed
	NUMBA_CACHE_DIR=$(CURDIR)/.venv-lowest/cache .venv-lowest/bin/pytest $(SHARED) -o filterwarnings=ignore::DeprecationWarning

## The tables of names and theorems in the docs, from what asgrad lists; tests compare them.
tables: .venv/installed
	$(BIN)/python .ci/tables.py

## The table of systems in docs/elastic.md, measured on this machine in about a minute.
elastic: .venv/installed
	$(BIN)/python .ci/elastic.py

## Long random searches for counterexamples, and examples that need large packages.
soak: .venv/installed-for-tests
	$(BIN)/pip install --quiet --disable-pip-version-check -e '.[soak]'
	$(BIN)/pytest -m soak -o faulthandler_timeout=0

## Speed, as ratios against plain loops. W7A=path/to/w7a uses that LIBSVM file.
bench: .venv/installed
	$(BIN)/python -m bench $(if $(W7A),--data $(W7A))

.venv/bin/python:
	@$(PYTHON) -c 'import sys; v = sys.version_info; v < (3, 11) and sys.exit("asgrad needs Python 3.11 or newer, got %d.%d: make $(MAKECMDGOALS) PYTHON=python3.12, say." % v[:2])'
	$(PYTHON) -m venv .venv || { rm -rf .venv; exit 1; }

same-python: | .venv/bin/python
ifeq ($(origin PYTHON),command line)
	@grep -q "^version.* = $$($(PYTHON) -c 'import sys; print("%d.%d" % sys.version_info[:2])')\." .venv/pyvenv.cfg \
		|| { echo ".venv has another Python than $(PYTHON): make clean first."; exit 1; }
endif

.venv/installed: pyproject.toml | same-python
	$(BIN)/pip install --quiet --disable-pip-version-check -e '.[train,report]'
	touch $@

.venv/installed-for-tests: pyproject.toml | same-python
	$(BIN)/pip install --quiet --disable-pip-version-check -e '.[test]'
	touch $@ .venv/installed

.venv-lowest/installed: pyproject.toml .ci/lowest.py
	@$(PYTHON) -c 'import sys; v = sys.version_info[:2]; v in [(3, 11), (3, 12)] or sys.exit("The lowest versions exist for Python 3.11 and 3.12 only, got %d.%d: make test-lowest PYTHON=python3.11, say." % v)'
	$(PYTHON) -m venv --clear .venv-lowest
	.venv-lowest/bin/python .ci/lowest.py > .venv-lowest/requirements.txt
	.venv-lowest/bin/pip install --quiet --disable-pip-version-check -r .venv-lowest/requirements.txt
	.venv-lowest/bin/pip install --quiet --disable-pip-version-check --no-deps -e .
	touch $@

clean:
	rm -rf .venv .venv-lowest build dist .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find src tests -name '__pycache__' -prune -exec rm -rf {} +
