"""Time five exchanges of EF-SOBA+ on Flower, with and without local steps.

    python examples/slow_link/split.py /tmp/sites
    PYTHONPATH=$PWD bash tests/engines/isolated.sh "$VIRTUAL_ENV" /tmp/sites \
        python "$PWD/tests/engines/scenarios/exchanges.py"

Three of the sites are the clients. It is a measurement, so CI does not run it.
"""

import json
import os

import numpy as np
from deployment import completed, deploy, run
from waiting import HOME

os.environ["FLWR_SUPEREXEC_TASK_POLL_INTERVAL"] = "0.05"  # as the manual advises
deploy()
for name in "with_local_steps", "without_local_steps":
    completed(run(name))
    reports = list(map(json.loads, (HOME / f"{name}.jsonl").read_text().splitlines()))
    assert [report["counted"] for report in reports] == [[0, 1, 2]] * 5
    assert reports[-1]["loss"] < reports[0]["loss"]
    seconds = np.diff([0, *(report["seconds"] for report in reports)])
    print(f"{name}: seconds {seconds.round(1)}, loss {reports[-1]['loss']:.2f}")
