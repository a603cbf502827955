# Every target brings its own environment (.venv) where one is needed.
PYTHON ?= python3
ENV = $(PYTHON) benchmarks/environment.py

.PHONY: demo test lint notebooks docs bench lowcomm results

demo:
	$(PYTHON) benchmarks/demo.py

test:
	$(PYTHON) tests/run.py

lint:
	python=$$($(ENV) dev) && \
	$$python -m ruff check . && \
	$$python -m ruff format --check . && \
	$$python -m pyright --pythonpath $$python

notebooks:
	python=$$($(ENV) test) && $$python -m pytest -q --nbmake -m "" notebooks/*.ipynb

docs:
	python=$$($(ENV) docs) && \
	$$python -m sphinx -q -W --keep-going -j auto docs docs/_build/html && \
	echo "Open docs/_build/html/index.html"

bench:
	$(PYTHON) benchmarks/speed.py

lowcomm:
	$(PYTHON) benchmarks/lowcomm.py

# Every table that needs nothing but this checkout. benchmarks/README.md says how long each takes.
results:
	$(PYTHON) benchmarks/speed.py --save
	$(PYTHON) benchmarks/release.py --save
	$(PYTHON) benchmarks/demo.py --save
	for name in lowcomm exchange influence mixture shares owners cleaning solve settings oracle_complexity training size fast \
		reproduce/cdadam reproduce/csoba reproduce/rabo \
		reproduce/fg2u/depth reproduce/fg2u/pde reproduce/fg2u/condensation; do \
		$(PYTHON) benchmarks/$$name.py || exit 1; \
	done
	$(PYTHON) -m benchmarks.compare
	$(PYTHON) benchmarks/scale/wire.py
	-$(PYTHON) benchmarks/scale/bandwidth.py  # needs network namespaces
