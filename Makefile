PYTHON ?= python3.11
BIN := .venv/bin
READY := .venv/.ready

.PHONY: demo quick test ray integrations lint bench docs clean

## make demo: install, then train a real model under four policies, with one slow worker, and compare them
demo: $(READY)
	$(BIN)/paceline compare examples/digits.toml --when bsp --when quorum:3 --when ssp:3 --when asp

## make quick: lint, and the tests that start no process, in less than a minute
quick: lint
	$(BIN)/python -m pytest -n auto --quick tests/unit tests/conformance

## make test: every check
test: lint
	$(BIN)/python -m pytest -n 3
	$(BIN)/python -m pytest -n 2 tests/devices

## make ray: runs on a Ray cluster of several nodes, all on this host
ray: $(READY)
	$(BIN)/pip install --quiet --disable-pip-version-check -c constraints.txt -e '.[ray]'
	$(BIN)/python -m pytest tests/ray

## make integrations: Trainer, TRL, PEFT, accelerate and Lightning on two workers, compared with one process
integrations: $(READY)
	$(BIN)/pip install --quiet --disable-pip-version-check -c constraints.txt -e '.[huggingface,lightning]' trl
	$(BIN)/python -m pytest tests/libraries paceline/integrations

lint: $(READY)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python -m docs.make --check

## make bench: run all benchmarks, or ONLY="tls small", and refresh their rows in docs/speed.md
bench: $(READY)
	$(BIN)/pip install --quiet --disable-pip-version-check -c constraints.txt -e '.[bench,huggingface]'
	$(BIN)/python -m benchmarks $(or $(ONLY),all) --write || test $$? = 1

## make docs: the tables of policies, codecs, presets and combinations in docs/, from their declarations
docs: $(READY)
	$(BIN)/python -m docs.make

$(READY): pyproject.toml constraints.txt
	$(PYTHON) -m venv .venv
	$(BIN)/pip install --quiet --disable-pip-version-check -c constraints.txt -e '.[dev]'
	touch $@

clean:
	rm -rf .venv runs .pytest_cache .ruff_cache .mypy_cache .import_linter_cache .hypothesis
