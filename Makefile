# `demo` and `test` use PYTHON if it has the dependencies, and .venv otherwise. The other
# targets use PYTHON if it has JAX, so that benchmarks run on the devices of that JAX.
PYTHON ?= python3
HAS_JAX := $(shell $(PYTHON) -c "import importlib.util as u; print(bool(u.find_spec('jax')))")
ifeq ($(HAS_JAX),True)
RUN = $(PYTHON) -m
else
RUN = .venv/bin/python -m
ENVIRONMENT = .venv/installed
endif

.PHONY: demo test lint notebooks docs bench results

demo:
	$(PYTHON) benchmarks/demo.py

test:
	$(PYTHON) tests/run.py

.venv/installed: pyproject.toml
	$(PYTHON) -m venv .venv
	.venv/bin/python -m pip install --quiet --editable ".[dev,peers]"
	touch $@

lint: $(ENVIRONMENT)
	$(RUN) ruff check .
	$(RUN) ruff format --check .
	$(RUN) pyright --pythonpath $(firstword $(RUN))

# Refresh the stored figures. Controls need a kernel, so their cell is tagged to be skipped.
notebooks: $(ENVIRONMENT)
	$(RUN) nbconvert --execute --inplace --ExecutePreprocessor.record_timing=False notebooks/*.ipynb
	$(RUN) docs.bars

docs: $(ENVIRONMENT)
	$(RUN) sphinx -q -W --keep-going -j auto docs docs/_build/html
	@echo "Open docs/_build/html/index.html"

bench: $(ENVIRONMENT)
	$(RUN) benchmarks.performance.floors
	$(RUN) benchmarks.performance.speed

# The pages in benchmarks/results; each keeps its section "Our interpretation".
results: $(ENVIRONMENT)
	$(RUN) benchmarks.performance.speed --save
	$(RUN) benchmarks.suite --sets digits fashion letter clinc satellite diamonds --save
	$(RUN) benchmarks.three_tasks --save
	$(RUN) benchmarks.ranking --save
	$(RUN) benchmarks.ranking.realistic --save
	$(RUN) benchmarks.problems.generated --save
	for paper in c2dfb csoba rabo fg2u cdadam; do $(RUN) dbojax reproduce $$paper --long || exit 1; \
		{ echo; echo "Commit $$(git rev-parse --short=8 HEAD)."; echo; \
		sed -n '/^## Our interpretation/,$$p' benchmarks/results/$$paper.md; } >>results/$$paper/$$paper.md; \
		find results/$$paper -maxdepth 1 \( -name '*.md' -o -name '*.png' \) -exec cp {} benchmarks/results \; ; done
